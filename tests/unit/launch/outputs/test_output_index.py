"""The index of a store's outputs finds a directory that the hosts have stored under several names."""

import json
from pathlib import Path

import pytest

from outlast.launch.outputs.index import INDEX, OutputIndex


@pytest.mark.parametrize(
    ("names_by_cwd", "expected"),
    [
        ({"/a": ["out/1.ckpt"], "/b": ["out/2.ckpt", "_root/data/log.txt"]}, []),
        ({"/a": ["out/best/1.bin"], "/b": ["_root/a/out/best/2.bin"]}, [["_root/a/out", "out"]]),
        ({"/a": ["out/best/1.bin"], "/b": ["_root/a/out/final/1.bin"]}, [["_root/a/out", "out"]]),
        ({"/a": ["b/out/1.ckpt"], "/a/b": ["out/2.ckpt"]}, [["b/out", "out"]]),
        ({"/a": ["1.ckpt"], "/b": ["_root/a/2.ckpt"]}, [[".", "_root/a"]]),
        ({"/a": ["out/1.ckpt"], "/b": ["_root/a/data/log.txt"]}, []),
        ({None: ["out/1.ckpt"], "/b": ["out/2.ckpt"]}, []),
    ],
)
def test_directory_aliases(names_by_cwd, expected, tmp_path: Path) -> None:
    (tmp_path / INDEX).mkdir()
    for number, (cwd, names) in enumerate(names_by_cwd.items()):
        host = {"stored": {name: [1.0] for name in names}, "awaited": {}, "deleted": {}} | ({"cwd": cwd} if cwd else {})
        (tmp_path / INDEX / f"{number}.json").write_text(json.dumps(host))
    stored = [name for names in names_by_cwd.values() for name in names]
    assert OutputIndex.read(str(tmp_path)).directory_aliases(stored) == expected
