"""The index, the links, the messages and the page names of earlier releases all lead to pages that exist."""

import re
from pathlib import Path

import pytest
from manual import page_text
from paths import ROOT

from outlast.tools.docs import docs_command

DOCS = ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
MARKDOWN_FILES = [*PAGES, *ROOT.glob("*.md"), *(ROOT / top / "README.md" for top in ("bench", "examples", "tests"))]
SOURCE_PATTERNS = (
    *(f"{top}/**/*.py" for top in ("src", "bench", "examples", "tests")),
    *("configs/*", "deploy/*", "scripts/*", "*.sh", "*.toml"),
)


def prose(file: Path) -> str:
    """Return a Markdown file without its fenced blocks, whose comments look like headings."""
    return re.sub(r"^ *```.*?^ *```", "", file.read_text(), flags=re.DOTALL | re.MULTILINE)


def anchors(file: Path) -> set[str]:
    """Return the anchors that GitHub gives to a file's headings."""
    headings = re.findall(r"^#+ (.+)", prose(file), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def find_everywhere(pattern: str) -> list[tuple[Path, str]]:
    """Return each file of the project that matches a pattern, with the match's group."""
    sources = [file for glob in SOURCE_PATTERNS for file in ROOT.glob(glob) if file.is_file()]
    found = [(file, match) for file in [*MARKDOWN_FILES, *sources] for match in re.findall(pattern, file.read_text())]
    assert found
    return found


def test_index_navigation_and_command_list_each_page_in_one_order(capsys: pytest.CaptureFixture[str]) -> None:
    index = re.findall(r"^- \[.+?\]\((.+?)\)", page_text("index"), re.MULTILINE)
    assert sorted(DOCS / path for path in ["index.md", *index]) == PAGES
    assert re.findall(r"^ +- (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE) == index
    assert docs_command([]) == 0
    listed = re.findall(r"outlast docs (\S+)", capsys.readouterr().out)
    assert listed == [*(Path(path).stem for path in index), "changelog"]


def test_page_names_are_unique_across_folders() -> None:
    assert len({page.stem for page in PAGES}) == len(PAGES)


@pytest.mark.parametrize("path", ["spot", "guides/spot", "docs/guides/spot.md", "../guides/spot.md#a-section"])
def test_a_page_opens_by_name_path_or_link(path: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert docs_command([path]) == 0
    assert capsys.readouterr().out == page_text("spot")


def test_messages_name_current_pages() -> None:
    gap = r'(?:\s|f?")+'  # a message may continue in the next line's string
    mentions = find_everywhere(rf"`outlast{gap}docs{gap}([a-z-]+)`")
    names = {"changelog", *(page.stem for page in PAGES)}
    assert [(file, name) for file, name in mentions if name not in names] == []


def test_comments_name_existing_pages() -> None:
    mentions = find_everywhere(r"docs/([\w/-]+\.md)")
    assert [(file, path) for file, path in mentions if not (DOCS / path).exists()] == []


def test_links_and_their_anchors_exist() -> None:
    known = {file: anchors(file) for file in MARKDOWN_FILES}
    broken = []
    for file in MARKDOWN_FILES:
        for link in re.findall(r"\]\((?!https?:)([^)]+)\)", prose(file)):
            path, _, anchor = link.partition("#")
            target = (file.parent / path).resolve() if path else file
            if not target.exists() or (anchor and anchor not in known[target]):
                broken.append(f"{file.relative_to(ROOT)}: {link}")
    assert not broken, "\n".join(broken)
