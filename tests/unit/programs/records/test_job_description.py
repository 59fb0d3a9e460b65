"""Which arguments and files make a launch another job, and what the run stores of them."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from outlast.core.run_dir.checkpoint_files import check_changes
from outlast.core.run_dir.job_description import FILE, JOB, Job, JobEntry
from outlast.core.run_dir.run_identity import display_name, fingerprint_at
from outlast.errors import UserError
from outlast.launch.outputs.input_files import MAX_BYTES, MAX_FILES, InputFiles
from outlast.launch.outputs.journal import Journal
from outlast.programs.records.script_arguments import argument_entries


def job(args: str, cwd: Path | str = "/nowhere") -> Job:
    return Job(argument_entries(args.split(), str(cwd), is_written=lambda path: False), has_arguments=True)


def checkpoint_of(first: Job) -> dict[str, Any]:
    return json.loads(json.dumps({JOB: first.to_json(None, ())}))


def changed(first: Job, second: Job) -> list[str]:
    return sorted(map(display_name, second.differences(checkpoint_of(first))))


FIRST = "secret-1 model.depth=2 --lr 0.1 --loss focal --hf_token hf_abc1234 --fast"


@pytest.mark.parametrize(
    ("args", "names"),
    [
        ("secret-1 model.depth=2 --fast --loss=focal --hf_token hf_abc1234 --lr=0.1", []),
        (FIRST.replace("hf_abc1234", "hf_new5678"), []),
        (FIRST.replace("--hf_token hf_abc1234", ""), []),
        (FIRST.replace("0.1", "0.2").replace("--fast", "-n 1"), ["fast", "lr", "n"]),
        (FIRST.replace("focal", "hinge"), ["loss"]),
        (FIRST.replace("depth=2", "depth=3"), ["model.depth"]),
        (FIRST.replace("secret-1", "secret-2"), ["arg1"]),
    ],
)
def test_changed_arguments_are_named(args: str, names: list[str]) -> None:
    assert changed(job(FIRST), job(args)) == names


def test_no_word_of_the_arguments_is_stored_or_shown() -> None:
    stored = checkpoint_of(job(f"{FIRST} QUJDcGFkZGVk== --password 4711"))
    with pytest.raises(UserError) as error:
        differences = job("secret-2 --lr 0.1 --loss hinge --password 4712 --fast model.depth=2").differences(stored)
        check_changes({}, {}, (), "run", flags=False, job_changes=differences)
    for word in ("secret-", "focal", "hinge", "hf_abc", "QUJD", '"4711', " 471"):
        assert word not in json.dumps(stored) + str(error.value)
    assert stored[JOB]["entries"] != checkpoint_of(job(FIRST))[JOB]["entries"], "each run has its own salt"


def test_a_path_may_change_if_its_data_is_the_same(tmp_path: Path) -> None:
    for name, text in {"a": "rows", "b": "rows", "c": "Rows"}.items():
        (tmp_path / name / "train").mkdir(parents=True)
        (tmp_path / name / "train/0.txt").write_text(text)
    first = job(f"--data {tmp_path}/a --file a/train/0.txt --out /scratch/1", tmp_path)
    assert not changed(first, job(f"--data {tmp_path}/b --file b/train/0.txt --out /scratch/2", tmp_path))
    assert changed(first, job("--data c --file c/train/0.txt --out /scratch/1", tmp_path)) == ["data", "file"]


def test_a_path_may_follow_the_working_directory_and_the_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs = list[Job]()
    for name in "ab":
        for directory in ("work/out", "cache"):
            (tmp_path / name / directory).mkdir(parents=True)
            (tmp_path / name / directory / name).touch()
        monkeypatch.setenv("HOME", home := f"{tmp_path}/{name}")
        jobs.append(job(f"--out {home}/work/out --cache {home}/cache", f"{home}/work"))
    assert not changed(*jobs)


def test_a_setting_is_no_path_although_a_directory_is_named_after_it(tmp_path: Path) -> None:
    for name in ("focal", "hinge"):
        (tmp_path / name).mkdir()
    assert changed(job("--loss focal --model org/a", tmp_path), job("--loss hinge --model org/b", tmp_path)) == [
        "loss",
        "model",
    ]


def resume(first: str, second: str, allowed: Sequence[str]) -> dict[str, list[Any]]:
    """Return the changes of a resume that lowers the optimizer's rate."""
    changes = job(second).differences(checkpoint_of(job(first)))
    return check_changes(
        {"SGD.lr": "0.1"}, {"SGD.lr": "0.01"}, allowed, "run", flags=False, is_launched=True, job_changes=changes
    )


def test_an_argument_that_only_repeats_an_allowed_setting_needs_no_permission() -> None:
    assert [*resume("--lr 0.1", "--lr 1e-2", ["SGD.lr"])] == ["SGD.lr"]
    assert [*resume("", "--lr 0.01", ["SGD.lr"])] == ["SGD.lr"]
    with pytest.raises(UserError, match=r"--allow-change SGD.lr,decay,lr$"):
        resume("--lr 0.1 --decay 0.1", "--lr 0.01 --decay 0.01", ["SGD.lr"])


def test_one_permission_excuses_no_other_change() -> None:
    first, second = "--lr 0.1 --dropout 0.0 --clip 1", "--lr 0.01 --dropout 0.5 --clip 2"
    with pytest.raises(UserError, match=r"with --dropout = 0.0, this run has 0.5; use .* SGD.lr,clip,dropout$"):
        resume(first, second, ["SGD.lr", "clip"])
    changes = resume(first, second, ["SGD.lr", "clip", "dropout"])
    metadata = {"trajectory": {"SGD.lr": "0.01"}, "changes": [[3, key, *values] for key, values in changes.items()]}
    assert fingerprint_at(metadata) == {"SGD.lr": "0.1"}


def test_a_checkpoint_without_a_description_accepts_any_job() -> None:
    assert not job(FIRST).differences({"step": 3})


def test_a_start_that_skips_a_file_or_the_arguments_keeps_their_record() -> None:
    first = Job({**job("--lr 1").entries, f"{FILE}raw.txt": JobEntry(["a"])}, has_arguments=True)
    stored = checkpoint_of(first)
    assert not Job().differences(stored)
    later = {JOB: Job().to_json(stored[JOB], ())}
    assert [*Job({f"{FILE}raw.txt": JobEntry(["b"])}, has_arguments=True).differences(later)] == [
        "argument --lr",
        "file raw.txt",
    ]


def read(directory: Path, files: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Job:
    """Write some files, and return the job of a process that begins afterwards and reads them."""
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    inputs = InputFiles(Journal("", f"{directory}/run", str(directory)))
    monkeypatch.setattr(inputs, "_started_ns", 2**63)  # a disk's clock may be ahead
    for name in files:
        inputs.on_read(f"{directory}/{name}", is_excluded=lambda path: False)
    return Job({FILE + path.removeprefix(f"{directory}/"): JobEntry(forms) for path, forms in inputs.forms().items()})


@pytest.mark.parametrize(
    "template",
    [
        "lr: LR\napi_key: KEY\n",
        '{"lr": LR, "wandb_token": "KEY"}',
        'lr = LR\npassword = "KEY"\n',
        "LR=LR\nHF_TOKEN=KEY\n",
    ],
)
def test_a_rotated_secret_changes_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, template: str) -> None:
    def start(rate: str, key: str) -> Job:
        files = {"config": template.replace("LR", rate).replace("KEY", key), "token.txt": f"{key}\n"}
        return read(tmp_path, files, monkeypatch)

    first = start("0.1", "x7Kq92mZp4Lw8Rt1")
    assert not changed(first, start("0.1", "b3Vn65cYd0Hs2Jf9"))
    assert changed(first, start("0.2", "b3Vn65cYd0Hs2Jf9")) == ["config"]


def test_only_the_users_small_files_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {".git/HEAD": "a", "env/site-packages/a.txt": "a", "large.txt": "a" * (MAX_BYTES + 1), ".env": "a"}
    assert [*read(tmp_path / ".hidden", files, monkeypatch).entries] == ["file .env"]


def test_a_config_counts_after_a_scan_of_many_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {f"data/{number}.txt": "a" for number in range(MAX_FILES)} | {"config.json": "{}"}
    assert "file config.json" in read(tmp_path, files, monkeypatch).entries
