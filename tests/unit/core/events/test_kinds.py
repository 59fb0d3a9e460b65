"""The declarations of the events agree with the manual, with the signature of `emit`, and with the audit."""

import inspect
import re
from typing import get_args

from manual import page_text

from outlast.audit import records
from outlast.core.events import checks, kinds
from outlast.core.events.typed_emit import Emit

DECLARATIONS = get_args(kinds.Event)
COMMON_FIELDS = {"v", "t", "kind", "group", "life", "rank", "step"}


def table_rows(text: str) -> list[tuple[list[str], set[str]]]:
    """Return the names in the first column of each table row, and the names of fields in its last column."""
    rows = []
    for first, last in re.findall(r"^\| (`.*?) \|.*\|(.*)\|$", text, re.MULTILINE):
        without_remarks = re.sub(r"\(.*?\)", "", re.sub(r"\[([^]]*)\]\(.*?\)", r"\1", last))
        rows.append((re.findall(r"`(\w+)`", first), set(re.findall(r"`(\w+)`", without_remarks))))
    return rows


def test_the_manual_lists_the_declared_kinds_and_fields() -> None:
    training, checkpoints, others = re.split(r"### Checkpoint actions|## Fault tolerance", page_text("events"))
    documented = {"checkpoint": {"action", "path"}.union(*(fields for _, fields in table_rows(checkpoints)))}
    for names, fields in table_rows(training + others):
        for kind in names:
            documented.setdefault(kind, set()).update(fields - COMMON_FIELDS)
    declared: dict[str, set[str]] = {}
    for declaration in DECLARATIONS:
        fields = checks.declared_fields(declaration).keys() - COMMON_FIELDS
        declared.setdefault(checks.kind_of(declaration), set()).update(fields)
    assert documented == declared
    actions = {action for names, _ in table_rows(checkpoints) for action in names}
    assert actions == set(get_args(kinds.CheckpointAction))


def test_emit_pairs_each_kind_with_its_declaration() -> None:
    pairs = set(re.findall(r'Literal\["(\w+)"\], /, \*\*fields: Unpack\[kinds\.(\w+)\]', inspect.getsource(Emit)))
    emitted = set(DECLARATIONS) - {kinds.Branch}  # `outlast branch` writes that one without a log
    assert pairs == {(checks.kind_of(declaration), declaration.__name__) for declaration in emitted}


def test_the_audit_reads_only_declared_fields() -> None:
    for record in (*records.KINDS.values(), records.Round):
        assert "t" in records.event_fields(record)  # an undeclared field raises


def test_every_marked_field_has_a_validator() -> None:
    fields = [field for declaration in DECLARATIONS for field in checks.declared_fields(declaration).values()]
    assert all(callable(checks.validator_of(field.type)) for field in fields if field.mark)
