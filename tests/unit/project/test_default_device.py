"""A script may call `torch.set_default_device`, so the code that runs in its process names each tensor's device."""

import ast
from pathlib import Path

import outlast

SOURCE = Path(outlast.__file__).parent
FACTORIES = {"arange", "as_tensor", "asarray", "empty", "empty_strided", "eye", "full", "linspace", "ones", "tensor"}
FACTORIES |= {"rand", "randint", "randn", "randperm", "sparse_coo_tensor", "zeros"}
WITHOUT_SCRIPT = ("examples/", "trainer/", "tools/healthcheck/")


def test_tensor_factories_name_their_device():
    files = [file for file in SOURCE.rglob("*.py") if not str(file.relative_to(SOURCE)).startswith(WITHOUT_SCRIPT)]
    names = {f"torch.{name}" for name in FACTORIES}
    calls = [
        (file, node)
        for file in files
        if "import torch" in (text := file.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and ast.unparse(node.func) in names
    ]
    assert calls
    assert not [f"{file}:{call.lineno}" for file, call in calls if "device" not in {k.arg for k in call.keywords}]
