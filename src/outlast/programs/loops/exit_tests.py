"""Rewrites the `if` statements that end a loop, so that a finished run can be made longer; see `extension.py`.

An *exit test* is an `if` statement in a loop's body whose block ends with `break` or `return`. With `H` for the loop's
handle, its condition becomes `CONDITION and H.leaves(KEY)`.

A launch that may extend a run must also get to that statement without running those before it in the pass. Python has
no jump, so they are made conditional. `H.target` is the key of the test to get to, or None once it is reached:

    if H.target in (None,):
        STATEMENTS
    if H.target in (None, KEY):
        if H.reaches(KEY) and CONDITION and H.leaves(KEY):
            break

Other launches don't get that, because a variable that those statements assign would seem to be read unassigned, and so
would have to be saved. This module runs no code and imports no torch.
"""

import ast
import itertools
from collections import Counter
from collections.abc import Callable


class ExitTests:
    """Rewrites the exit tests of one loop.

    Args:
        parse: Returns the expression for some text, in which `H` stands for the loop's handle.
        describe: Returns a text for a condition that stays the same if the user edits its literals.
        is_enterable: Whether a pass must be able to begin at an exit test.
    """

    def __init__(
        self, parse: Callable[[str], ast.expr], describe: Callable[[ast.expr], str], is_enterable: bool
    ) -> None:
        self._parse = parse
        self._describe = describe
        self._is_enterable = is_enterable
        self._counts = Counter[str]()

    def rewrite(self, block: list[ast.stmt]) -> list[str]:
        """Rewrite some statements in place, and return the keys of their exit tests."""
        keys = [self._rewrite_statement(statement) for statement in block]
        if self._is_enterable and any(keys):
            num_skippable = max(index for index, each in enumerate(keys) if each) + 1
            runs = itertools.groupby(zip(keys, block[:num_skippable], strict=False), key=lambda pair: pair[0])
            block[:num_skippable] = [self._skippable([statement for _, statement in run], each) for each, run in runs]
        return [*itertools.chain(*keys)]

    def _rewrite_statement(self, statement: ast.stmt) -> list[str]:
        if isinstance(statement, ast.With | ast.Try):
            return self.rewrite(statement.body)
        if not isinstance(statement, ast.If):
            return []
        own_key = self._new_key(statement.test) if isinstance(statement.body[-1], ast.Break | ast.Return) else None
        in_body = self.rewrite(statement.body)
        keys = [*filter(None, [own_key]), *in_body, *self.rewrite(statement.orelse)]
        if own_key:
            statement.test = _joined(ast.And(), statement.test, self._call("leaves", own_key))
        if self._is_enterable and keys:
            statement.test = _joined(ast.And(), self._call("reaches", own_key), statement.test)
            statement.test = _joined(ast.Or(), self._has_target_in(*in_body), statement.test)
        return keys

    def _new_key(self, condition: ast.expr) -> str:
        text = self._describe(condition)
        self._counts[text] += 1
        return f"{text} #{self._counts[text]}"

    def _skippable(self, statements: list[ast.stmt], keys: list[str]) -> ast.stmt:
        return ast.copy_location(ast.If(self._has_target_in(None, *keys), statements, []), statements[0])

    def _has_target_in(self, *keys: str | None) -> ast.expr:
        test = self._parse("H.target in ()")
        assert isinstance(test, ast.Compare)
        test.comparators = [ast.copy_location(ast.Constant(keys), test)]  # pyright: ignore[reportArgumentType]
        return test

    def _call(self, method: str, key: str | None) -> ast.expr:
        call = self._parse(f"H.{method}()")
        assert isinstance(call, ast.Call)
        call.args = [ast.copy_location(ast.Constant(key), call)]
        return call


def _joined(operator: ast.boolop, first: ast.expr, second: ast.expr) -> ast.expr:
    return ast.copy_location(ast.BoolOp(operator, [first, second]), first)
