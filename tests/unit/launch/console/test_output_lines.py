"""Splitting process output into lines."""

import io

from hypothesis import given
from hypothesis import strategies as st
from tqdm import tqdm

from outlast.launch.console.output_lines import LineSplitter


@given(st.lists(st.binary(max_size=30)))
def test_lines_do_not_depend_on_chunk_boundaries(pieces: list[bytes]) -> None:
    at_once, in_chunks = LineSplitter(), LineSplitter()
    data = b"".join(pieces)
    expected = at_once.feed(data) + at_once.end()
    assert [line for piece in pieces for line in in_chunks.feed(piece)] + in_chunks.end() == expected
    if b"\r" not in data and b"\x1b[A" not in data:
        assert len(expected) == len(data.split(b"\n")) - (not data or data.endswith(b"\n"))


def test_only_the_final_state_of_a_progress_bar_is_kept() -> None:
    pipe, lines = io.StringIO("before\n\nthe bar\n"), LineSplitter()
    pipe.read()
    with tqdm(total=4, file=pipe, mininterval=0.0, desc="Map") as bar:
        for i in range(3):
            with tqdm(total=2, file=pipe, mininterval=0.0, leave=False) as below:
                below.update()
            bar.update()
            tqdm.write(f"loss {i}", file=pipe)
            pipe.write("a warning\n")
        bar.update()
    *seen, last = lines.feed(pipe.getvalue().encode())
    assert seen == ["before", "", "the bar", *(line for i in range(3) for line in (f"loss {i}", "a warning"))]
    assert last.startswith("Map: 100%|")
    assert not lines.feed(b"\rMap:  40%|####      | 2/5 [00:01<00:02]") and lines.bar.startswith("Map:  40%|")


def test_unterminated_line_does_not_grow_without_bound() -> None:
    lines = LineSplitter()
    assert [len(line) for line in lines.feed(b"x" * (LineSplitter.MAX + 1))] == [LineSplitter.MAX + 1]
