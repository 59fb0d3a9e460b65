"""Run directories work on mounted buckets, and unusable ones are rejected before the first step."""

import errno
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from tiny_runs import digests_of, tiny_config, tiny_trainer, trained

from outlast.core.run_dir import checkpoint_files
from outlast.core.run_dir.checkpoint_files import make_run_dir
from outlast.errors import ConfigError, UnsavedError
from outlast.trainer.corpus import Corpus, prepare
from outlast.utils.files import atomic_fs


@pytest.fixture(params=[errno.EMFILE, errno.ENOSYS, errno.EIO])
def bucket(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory where renaming directories fails, as on gcsfuse and other mounts, with each one's errno."""
    rename = os.rename

    def files_only(old: Path, new: Path) -> None:
        if Path(old).is_dir():
            raise OSError(request.param, os.strerror(request.param))
        rename(old, new)

    monkeypatch.setattr(os, "rename", files_only)
    return tmp_path


def test_run_checkpoints_and_resumes_without_directory_renames(bucket: Path) -> None:
    make_run_dir(bucket / "run")
    config = tiny_config(bucket / "run", checkpoint={"keep_latest_k": 2})
    first = tiny_trainer(config)
    first.begin()
    for _ in range(5):
        first.train_step()
    assert checkpoint_files.checkpoint_steps(bucket / "run") == [4, 2]
    again = trained(config)
    assert again.step == 6 and checkpoint_files.checkpoint_steps(bucket / "run") == [6, 4]
    assert not any(checkpoint_files.find_corruption(bucket / "run", step) for step in (6, 4))
    assert len(digests_of(config)) == 6, "step 5 was computed twice, with bitwise identical results"
    assert sorted(p.name for p in checkpoint_files.checkpoints_dir(bucket / "run").iterdir()) == [
        "step-00000004",
        "step-00000006",
    ]


def test_partly_moved_checkpoint_is_ignored(bucket: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer dies while moving the files. The checkpoint is later rewritten in the same place."""
    config = tiny_config(bucket)
    real_rename = Path.rename

    def die_at_manifest(old: Path, new: Path) -> Path:
        if new.name == checkpoint_files.MANIFEST and "00000004" in str(new):
            raise KeyboardInterrupt
        return real_rename(old, new)

    monkeypatch.setattr(Path, "rename", die_at_manifest)
    with pytest.raises(KeyboardInterrupt):
        trained(config)
    monkeypatch.setattr(Path, "rename", real_rename)
    assert checkpoint_files.checkpoint_path(bucket, 4).exists() and checkpoint_files.newest_step(bucket, None) == 2
    trained(config)
    assert [step for step in (6, 4, 2) if checkpoint_files.is_complete(bucket, step)] == [6, 4, 2]


def test_corpus_is_prepared_without_directory_renames(bucket: Path) -> None:
    (bucket / "text.txt").write_text("words " * 100)
    made = prepare([bucket / "text.txt"], bucket / "corpus")
    assert Corpus(bucket / "corpus").hash == made.hash


def test_file_system_without_renames_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(os, "rename", refuse)
    with pytest.raises(ConfigError, match=r"can't hold checkpoints: .* \(Function not implemented\); choose a dir"):
        make_run_dir(tmp_path / "run")
    assert not list((tmp_path / "run").iterdir())
    make_run_dir(tmp_path / "run", checkpoints=False)


def test_unwritable_checkpoints_directory_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, root created it in a container. The run directory itself is writable."""
    monkeypatch.chdir(tmp_path)  # other users can't enter its parents
    tmp_path.chmod(0o777)
    checkpoint_files.checkpoints_dir(".").mkdir()
    checkpoint_files.checkpoints_dir(".").chmod(0o555)
    if root := os.geteuid() == 0:
        os.seteuid(65534)
    try:
        with pytest.raises(ConfigError, match=r"removing files in checkpoints failed \(Permission denied\)"):
            make_run_dir(".")
    finally:
        if root:
            os.seteuid(0)


def test_insufficient_disk_space_is_detected_before_the_first_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_blocks=9, f_bavail=1, f_frsize=4096))
    with pytest.raises(UnsavedError, match=r"a checkpoint takes 0\.000\d+ GB, but the disk of .* has 4\.1e-06 GB free"):
        trained(tiny_config(tmp_path))
    trained(tiny_config(tmp_path, checkpoint={"enable": False}))


def test_directory_is_installed_by_a_single_rename(tmp_path: Path) -> None:
    for name in ("new", "old"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_text(name)
    inode = (tmp_path / "new").stat().st_ino
    atomic_fs.install_dir(tmp_path / "new", tmp_path / "old")
    assert (tmp_path / "old").stat().st_ino == inode and (tmp_path / "old" / "file").read_text() == "new"
    shutil.rmtree(tmp_path / "old")
    assert not list(tmp_path.iterdir())
