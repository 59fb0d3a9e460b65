"""Downloads by Hugging Face Hub id, against a fake Hub on loopback."""

from pathlib import Path

from tests.system.core.store.test_hf_hub import NEW, OLD, FakeHub, run_code, start
from tests.system.core.store.test_hf_hub import hub as hub


def test_concurrent_processes_download_only_the_needed_files_once(hub: FakeHub, tmp_path: Path) -> None:
    both = [start("print(local_path('owner/tiny'))", hub, tmp_path) for _ in range(2)]
    folders = {process.communicate()[0].strip() for process in both}
    assert len(folders) == 1 and folders.pop().endswith(NEW)
    assert sorted(hub.fetched) == ["config.json", "model.safetensors", "tokenizer.json"]


def test_run_is_pinned_to_a_revision_and_resumes_offline(hub: FakeHub, tmp_path: Path) -> None:
    bind = "from outlast.trainer.config import *\nfrom dataclasses import replace\n"
    bind += "m = Model(name='hf', path='owner/tiny')\n"
    bind += "print(with_downloads(replace(Config(), model=m)).model.path)"
    assert run_code(bind, hub, tmp_path) == f"owner/tiny@{NEW}"
    hub.main = OLD
    again = f"print(local_path('owner/tiny@{NEW}').name)"
    assert run_code(again, hub, tmp_path, HF_HUB_OFFLINE="1") == NEW


def test_missing_model_is_reported_in_one_line(hub: FakeHub, tmp_path: Path) -> None:
    line = run_code("local_path('owner/tinny')", hub, tmp_path)
    assert "owner/tinny: no such file or directory, and no such model" in line
    assert "HF_HUB_OFFLINE is set" in run_code("local_path('owner/tiny')", hub, tmp_path, HF_HUB_OFFLINE="1")


def test_an_outage_is_waited_out_or_gives_an_exit_code_that_is_retried(hub: FakeHub, tmp_path: Path) -> None:
    code = "try: print(local_path('owner/tiny').name)\nexcept ConfigError as e: print(e.exit_code, e)"
    hub.errors = [403, 403]
    assert run_code(code, hub, tmp_path).startswith("2 ") and hub.errors == [403]
    hub.errors = [503] * 100
    assert run_code(code, hub, tmp_path).startswith("1 owner/tiny: ") and 90 < len(hub.errors) < 98
    hub.errors = [429, 503, 502]
    assert run_code(code, hub, tmp_path) == NEW


def test_partial_download_by_transformers_works_offline(hub: FakeHub, tmp_path: Path) -> None:
    fetch = "from huggingface_hub import hf_hub_download as get\n"
    fetch += "for name in ('config.json', 'model.safetensors'): get('owner/tiny', name)\nprint('there')"
    assert run_code(fetch, hub, tmp_path) == "there"
    assert run_code("print(local_path('owner/tiny').name)", hub, tmp_path, HF_HUB_OFFLINE="1") == NEW
