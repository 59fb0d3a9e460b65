site_name: outlast
site_description: Fault-tolerant PyTorch training with bitwise-reproducible results
site_dir: build/site
theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from a CDN

nav:
  - Home: index.md
  - Guides:
      - guides/getting-started.md
      - guides/any-script.md
      - guides/launch.md
      - guides/watching.md
      - guides/nodes.md
      - guides/concepts.md
      - guides/machines.md
      - guides/gpus.md
      - guides/spot.md
      - guides/own-loop.md
      - guides/recipes.md
      - guides/huggingface.md
      - guides/lightning.md
      - guides/torchtitan.md
      - guides/trainer.md
      - guides/semi-sync.md
  - Reference:
      - reference/supported.md
      - reference/troubleshooting.md
      - reference/api.md
      - reference/cli.md
      - reference/config.md
      - reference/state.md
      - reference/files.md
      - reference/scripts.md
      - reference/frameworks.md
      - reference/ddp.md
      - reference/operations.md
      - reference/rounds.md
      - reference/benchmarks.md
      - reference/events.md
      - reference/limits.md
      - reference/stability.md
      - reference/glossary.md
  - Internals:
      - internals/architecture.md
      - internals/protocol.md
      - internals/gradients.md
      - internals/effects.md
      - internals/trust-model.md
      - internals/patches.md
      - internals/libraries.md
      - internals/new-framework.md

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.superfences  # fenced code inside lists and docstring sections
  - pymdownx.highlight:
      noclasses: true  # inline colors, since the theme has no Pygments style sheet

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            allow_inspection: false  # parse the source instead of importing torch
            docstring_section_style: list
            heading_level: 3
            members_order: source
            separate_signature: true
            show_bases: false
            show_if_no_docstring: true
            show_root_full_path: false
            show_root_heading: true
            show_source: false
