"""Selection of the files of one split in a dataset directory, following the rules of Hugging Face `datasets`."""

import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

from outlast.errors import DataError
from outlast.trainer.corpus.readers.source_file import ARROW_EXTENSIONS, ROW_EXTENSIONS, format_extension
from outlast.utils.libraries import require_library

CODE_EXTENSION = re.compile(
    r"\.(py|js|mjs|cjs|jsx|ts|tsx|vue|svelte|c|h|cc|cpp|cxx|hpp|hh|cu|m|mm|java|kt|scala|groovy|go|rs|rb|php|cs|fs|vb|swift"
    r"|dart|lua|pl|pm|r|jl|hs|ml|ex|exs|erl|clj|sh|bash|ps1|bat|sql|gradle|cmake)",
    re.IGNORECASE,
)
"""Matches extensions of source code. JSON and CSV files in a code directory are treated as part of the code."""
_TEXT_EXTENSIONS = {".txt", ".md", ".rst", ".tex", ".html", ".htm", ".xml", ".org", ".adoc"}
_METADATA_NAME = re.compile(
    r"(readme|licen[cs]e|copying|notice|citation|authors|contributing|changelog|requirements|checksums)([-._ ].*)?",
    re.IGNORECASE,
)
"""Matches names of documentation and metadata files."""
_HELD_OUT_NAME = re.compile(r"(test|testing|eval|evaluation|validation|valid|val|dev)([-._ ].*)?", re.IGNORECASE)
"""Matches the file names that `datasets` recognizes as test or validation data."""
_DATASET_INFO_FILES = {"dataset_info.json", "dataset_infos.json"}


@dataclass(frozen=True)
class Split:
    """The files that a dataset directory has for one split."""

    files: Sequence[Path]
    """The split's data files, in order. Empty if the directory isn't a dataset and is read in full."""
    unassigned: Sequence[Path] = ()
    """Text, code and data files that belong to no split and aren't read."""
    held_out: Sequence[Path] = ()
    """Files named like test or validation data that are nevertheless read with the rest of the directory."""


def find_split(
    directory: Path,
    files: Callable[[], Iterator[Path]],
    split: str,
    holds_rows: Callable[[Path], bool],
    has_known_rows: Callable[[Path], bool],
) -> Split | None:
    """Find the files of one split in a dataset directory, as Hugging Face `datasets` does.

    A directory is a dataset if `save_to_disk` wrote it, if it contains only row files, or if its row files fall into
    several splits by name. Other files are then ignored, unless they dominate: a directory with more text or code than
    row files, both by count and by size, is read in full.

    Args:
        directory: The directory to inspect.
        files: Returns all files under the directory.
        split: The split's name. Any name other than "train" implies that the directory is a dataset.
        holds_rows: Returns whether a file with a row-format extension really contains rows.
        has_known_rows: Returns whether a JSON or CSV file has rows that can be trained on.

    Returns:
        The split, or None if the directory has no row files or has loose Arrow files.

    Raises:
        DataError: The split doesn't exist, a data file belongs to no split, or the dataset can't be read.
    """

    def is_trainable(file: Path) -> bool:
        return format_extension(file) in ARROW_EXTENSIONS or has_known_rows(file)

    if _is_saved_dataset(directory):
        return Split(_select_split(directory, _saved_splits(directory, split), split))

    candidates = [file for file in files() if not _is_metadata(file)]
    tables = [file for file in candidates if format_extension(file) in ROW_EXTENSIONS and holds_rows(file)]
    if not tables or any(format_extension(file) == ".arrow" for file in tables):
        return None
    others = sorted({*candidates} - {*tables})
    texts = [file for file in others if _is_text_or_code(file)]
    held_out = [file for file in tables if _HELD_OUT_NAME.fullmatch(file.name) and is_trainable(file)]
    if split == "train" and _outweighs(texts, tables):
        return Split((), held_out=held_out)

    card_lists_files = _card_lists_files(directory)
    splits = _group_by_split(directory, candidates if card_lists_files else tables, card_lists_files)
    names_imply_dataset = len(splits) > 1 if split == "train" else bool(splits)
    if others and not card_lists_files and not names_imply_dataset:
        return Split((), held_out=held_out)

    splits = splits or {"train": tables}
    read = {file for part in splits.values() for file in part}
    unread = [file for file in [*texts, *tables] if file not in read]
    unread += [file for file in others if file.suffix.lower() == ".zip"]
    # `datasets` selects files by name, so it would silently drop a part1.jsonl next to a train.jsonl.
    lost = [file for file in tables if file not in read and is_trainable(file)]
    if lost and not card_lists_files:
        raise DataError(
            f"source {directory}: {lost[0].name} belongs to none of the splits {', '.join(splits)} by its name, and "
            "wouldn't be read; list the files explicitly"
        )
    return Split(_select_split(directory, splits, split), unread)


def _is_saved_dataset(directory: Path) -> bool:
    """Return whether `save_to_disk` wrote a directory."""
    return (directory / "dataset_dict.json").is_file() or (directory / "state.json").is_file()


def _is_text_or_code(file: Path) -> bool:
    """Return whether a file has the extension of a text document or of source code."""
    return format_extension(file) in _TEXT_EXTENSIONS or CODE_EXTENSION.fullmatch(file.suffix) is not None


def _outweighs(files: Sequence[Path], others: Sequence[Path]) -> bool:
    """Return whether `files` exceed `others` both in number and in total size."""
    return len(files) > len(others) and _size(files) > _size(others)


def _is_metadata(file: Path) -> bool:
    return file.name in _DATASET_INFO_FILES or (
        _METADATA_NAME.fullmatch(file.name) is not None and format_extension(file) not in ROW_EXTENSIONS
    )


def _size(files: Sequence[Path]) -> int:
    return sum(file.stat().st_size for file in files)


def _select_split(directory: Path, splits: dict[str, list[Path]], split: str) -> list[Path]:
    if split not in splits:
        raise DataError(
            f"source {directory}: no split {split}; set --split to one of {', '.join(splits)}, or list the files "
            "explicitly"
        )
    return splits[split]


def _card_lists_files(directory: Path) -> bool:
    """Return whether the dataset card specifies `data_files`."""
    card = directory / "README.md"
    return card.is_file() and b"data_files:" in card.read_bytes()


def _saved_splits(directory: Path, split: str) -> dict[str, list[Path]]:
    """Return the files by split of a `save_to_disk` directory. A single unnamed split is returned as `split`."""
    with _using_datasets(directory) as datasets:
        dataset = datasets.load_from_disk(str(directory))
        parts = dataset if isinstance(dataset, datasets.DatasetDict) else {split: dataset}
        return {str(name): [Path(f["filename"]) for f in part.cache_files] for name, part in parts.items()}


def _group_by_split(directory: Path, files: Sequence[Path], card_lists_files: bool) -> dict[str, list[Path]]:
    """Group files by split, using the dataset card or else file names only, so that formats can be mixed.

    `datasets` is given a directory of symlinks to these files, so that it can't mistake other files for a split.

    Returns:
        The files of each split; empty if the names indicate no splits.
    """
    with _using_datasets(directory) as datasets, tempfile.TemporaryDirectory() as scratch:
        from datasets import data_files

        base = Path(scratch).resolve() / "files"
        for file in [*files, directory / "README.md"] if card_lists_files else files:
            link = base / file.relative_to(directory)
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(file.resolve())
        if card_lists_files:
            listed = datasets.load_dataset_builder(str(base), cache_dir=f"{scratch}/cache").config.data_files
        else:
            patterns = data_files.get_data_patterns(str(base))
            if patterns == data_files.DEFAULT_PATTERNS_ALL:
                return {}
            listed = data_files.DataFilesDict.from_patterns(patterns, base_path=str(base))
        return {
            str(name): [directory / Path(f).relative_to(base) for f in part] for name, part in (listed or {}).items()
        }


@contextmanager
def _using_datasets(directory: Path) -> Iterator[ModuleType]:
    """Yield the `datasets` library, and convert any exception that it raises into a one-line `DataError`."""
    require_library("datasets", f"reading {directory}")
    import datasets

    datasets.logging.set_verbosity_error()
    try:
        yield datasets
    except Exception as e:
        reason = " ".join(str(e).split())[:300]
        raise DataError(
            f"source {directory}: Hugging Face datasets can't read it ({reason}); list its files explicitly"
        ) from None
