"""Run a benchmark. bench/README.md says what each one measures."""

import argparse
import os
import sys

from bench import ROOT


def main() -> None:
    """Replace this process with the benchmark that the command line names."""
    parser = argparse.ArgumentParser("python -m bench", description=__doc__)
    parser.add_argument("name", help="the benchmark's file name without .py, such as loop")
    parser.add_argument("options", nargs="*", default=[], help="the benchmark's options; NAME --help lists them")
    name = parser.parse_args(sys.argv[1:2]).name
    subjects = {file.stem: file.parent.name for file in ROOT.glob("bench/*/*.py")}
    if name not in subjects:
        parser.error(f"there is no benchmark {name!r}; expected a name from bench/README.md, such as loop")

    # The benchmarks start processes in other directories, which import from this package too.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    os.execv(sys.executable, [sys.executable, "-P", "-m", f"bench.{subjects[name]}.{name}", *sys.argv[2:]])


if __name__ == "__main__":
    main()
