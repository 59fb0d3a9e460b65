# docs/ is flat because `outlast docs NAME` reads the same files; only this navigation groups the pages.
site_name: outlast
site_description: Fault-tolerant PyTorch training with bitwise-reproducible results
site_dir: build/site
theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from a CDN

nav:
  - Home: index.md
  - Tutorial:
      - getting-started.md
      - spot.md
  - How-to guides:
      - own-loop.md
      - loop-shapes.md
      - rl.md
      - parallelism.md
      - huggingface.md
      - accelerate.md
      - lightning.md
      - torchtitan.md
      - torchft.md
      - state.md
      - trainer.md
      - extending.md
      - frameworks.md
      - data.md
      - streaming.md
      - evaluation.md
      - launch.md
      - ddp.md
      - checkpoints.md
      - outputs.md
      - watching.md
      - audit.md
      - replay.md
      - costs.md
      - gpus.md
      - machines.md
      - clusters.md
      - lighthouse.md
      - semi-sync.md
      - internet.md
  - Concepts:
      - concepts.md
      - faults.md
  - Reference:
      - supported.md
      - api.md
      - cli.md
      - config.md
      - events.md
      - limits.md
      - troubleshooting.md
      - stability.md
      - benchmarks.md
  - Contributing:
      - architecture.md
      - protocol.md
      - gradients.md
      - design.md
      - patches.md
      - libraries.md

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
