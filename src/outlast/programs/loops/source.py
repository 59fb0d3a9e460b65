"""Finds the loops in a module's syntax tree, and rewrites those that train. Runs no code and imports no torch."""

import ast
import copy
import os
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from pathlib import Path

from outlast.config.context.launch_context import launch_context
from outlast.config.context.loop_plan import RUNTIME, LoopSite
from outlast.programs.loops.exit_tests import ExitTests

Loop = ast.For | ast.While
_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def loops_in(tree: ast.Module, module: str) -> dict[LoopSite, Loop]:
    """Return all loops of a module, each before those that it contains."""
    found = dict[LoopSite, Loop]()
    counts = Counter[tuple[str, str]]()

    def visit(node: ast.AST, scope: str) -> None:
        if isinstance(node, _SCOPES):
            scope = f"{scope}.{node.name}".lstrip(".")
        elif isinstance(node, Loop):
            key = scope, describe_header(_WithoutLiterals().visit(_header_of(node)))
            found[LoopSite(module, *key, counts[key])] = node
            counts[key] += 1
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.expr):
                visit(child, scope)

    visit(tree, "")
    return found


def name_of_file(path: str) -> str:
    """Return what stands for the module of a file that is run without being imported, as by `runpy.run_path`.

    Its `__name__` may be that of the launched script, and its directory may differ between hosts. The script itself is
    run like that in a spawned rank.
    """
    program = launch_context.plan.program
    if program and os.path.normpath(path) == os.path.normpath(program.target):
        return "__main__"
    return f"<{Path(path).stem}>"


def describe_header(loop: Loop) -> str:
    """Return the first line of a loop, such as `for epoch in range(10)`."""
    if isinstance(loop, ast.While):
        return f"while {ast.unparse(loop.test)}"
    target = ast.unparse(loop.target)
    return f"for {target[1:-1] if isinstance(loop.target, ast.Tuple) else target} in {ast.unparse(loop.iter)}"


def is_in_body(loop: Loop, line: int) -> bool:
    """Return whether a line belongs to a loop's body, and not to its `else` clause."""
    return loop.body[0].lineno <= line <= (loop.body[-1].end_lineno or 0)


def is_in_header(loop: Loop, line: int) -> bool:
    """Return whether a line belongs to the header of a `for` loop."""
    return isinstance(loop, ast.For) and loop.lineno <= line <= (loop.iter.end_lineno or 0)


def awaits(loop: Loop) -> bool:
    """Return whether a loop hands control to other tasks."""
    return any(isinstance(node, ast.Await | ast.AsyncFor | ast.AsyncWith) for node in _nodes_of_scope(loop))


def yields(loop: Loop) -> bool:
    """Return whether a loop may hand control to the caller of its generator."""
    return any(isinstance(node, ast.Yield | ast.YieldFrom) for node in _nodes_of_scope(loop))


def nodes_after(loop: Loop, line: int) -> list[ast.AST]:
    """Return the nodes of the statements in a loop's body that begin below a line."""
    statements = [node for node in _nodes_of_scope(loop) if isinstance(node, ast.stmt) and node.lineno > line]
    return [node for each in statements if is_in_body(loop, each.lineno) for node in ast.walk(each)]


def rewrite(
    tree: ast.Module, numbers: Mapping[Loop, int], outermost: Collection[int], may_extend: bool = False
) -> ast.Module:
    """Add the calls of `runtime.py` to some loops of a tree, in place. New code gets the line of its loop's header.

    Args:
        tree: The module.
        numbers: The number by which the runtime knows each of those loops.
        outermost: The numbers of the loops with which a training begins.
        may_extend: Whether the launch may make a finished run longer; see `exit_tests.py`.
    """

    class Rewriter(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST | list[ast.stmt]:
            if not (isinstance(node, Loop) and node in numbers):
                return self.generic_visit(node)
            number = numbers[node]
            # This comes first, because the code around an inner loop has `if` statements that aren't the script's.
            tests = ExitTests(partial(_parse_expression, node, number), _describe_condition, may_extend)
            has_exit_test = bool(tests.rewrite(node.body))
            self.generic_visit(node)
            return _wrap(node, number, number in outermost, has_exit_test)

    Rewriter().visit(tree)
    return tree


def _wrap(loop: Loop, number: int, is_outermost: bool, has_exit_test: bool) -> list[ast.stmt]:
    """Return the statements that replace a loop. With `H` for the variable of its handle, they are:

    with __outlast_loops__.enter(NUMBER, HAS_EXIT_TEST) as H:
        if not H.has_ended:                        # only a finished training's outermost loop has
            yield from H.stand_ins(ALWAYS_YIELDS)  # only if the loop yields
            for TARGET in H.iterate(ITEMS):        # or: while H.is_repeating_pass() or TEST:
                H.begin_pass()
                BODY                               # where `return VALUE` becomes `return H.returning(VALUE)`
            else:
                H.exhaust()
        elif H.has_returned:
            return H.result
    if H.is_exhausted:
        ELSE CLAUSE

    In an outermost loop, `yield ITEM` becomes `H.collect(ITEM) if H.is_collected else (yield ITEM)`, and the `with`
    block ends with `finally: yield from H.collected_items()`.
    """
    parse = partial(_parse, loop, number)

    def call(method: str, *arguments: ast.expr) -> ast.expr:
        expression = _parse_expression(loop, number, f"H.{method}()")
        assert isinstance(expression, ast.Call)
        expression.args = [*arguments]
        return expression

    else_clause, loop.orelse = loop.orelse, [parse("H.exhaust()")]
    returns = [node for node in _nodes_of_scope(loop) if isinstance(node, ast.Return)] if is_outermost else []
    for node in returns:
        node.value = call("returning", *filter(None, [node.value]))
    if isinstance(loop, ast.For):
        loop.iter = ast.copy_location(call("iterate", loop.iter), loop.iter)
    else:
        loop.test = ast.copy_location(ast.BoolOp(ast.Or(), [call("is_repeating_pass"), loop.test]), loop.test)
    loop.body.insert(0, parse("H.begin_pass()"))

    block = parse(f"with {RUNTIME}.enter({number}, {has_exit_test}) as H: pass")
    guard = parse("if not H.has_ended: pass")
    after = parse("if H.is_exhausted: pass")
    assert isinstance(block, ast.With) and isinstance(guard, ast.If) and isinstance(after, ast.If)
    block.body = [guard]
    guard.body = [loop]
    if yields(loop):
        always_yields = any(isinstance(each, ast.Expr) and isinstance(each.value, ast.Yield) for each in loop.body)
        guard.body.insert(0, parse(f"yield from H.stand_ins({always_yields})"))
        if is_outermost:
            _make_collectable(loop, number)
            ending = parse("try: pass\nfinally: yield from H.collected_items()")
            assert isinstance(ending, ast.Try)
            ending.body = [guard]
            block.body = [ending]
    guard.orelse = [parse("if H.has_returned: return H.result")] if returns else []
    after.body = else_clause
    return [block, after] if else_clause else [block]


def _make_collectable(loop: Loop, number: int) -> None:
    """Let a loop's handle take what the loop yields; see `collected_items.py`."""
    own = [node for node in _nodes_of_scope(loop) if isinstance(node, ast.Yield)]

    class Rewriter(ast.NodeTransformer):
        def visit_Yield(self, node: ast.Yield) -> ast.AST:
            if node not in own:
                return node
            choice = _parse_expression(loop, number, "H.collect() if H.is_collected else None")
            assert isinstance(choice, ast.IfExp) and isinstance(choice.body, ast.Call)
            choice.body.args = [copy.deepcopy(node.value)] if node.value else []
            choice.orelse = node
            return choice

    Rewriter().visit(loop)


def _parse(loop: Loop, number: int, text: str) -> ast.stmt:
    """Return a statement in the line of a loop's header. `H` stands for that loop's handle."""
    handle = f"__outlast_loop_{number}__"  # the tracker ignores such names
    statement = ast.parse(text.replace("H", handle)).body[0]
    for node in ast.walk(statement):
        for name in ("lineno", "end_lineno", "col_offset", "end_col_offset"):
            setattr(node, name, getattr(loop, name.removeprefix("end_")))
    return statement


def _parse_expression(loop: Loop, number: int, text: str) -> ast.expr:
    statement = _parse(loop, number, text)
    assert isinstance(statement, ast.Expr)
    return statement.value


def _describe_condition(condition: ast.expr) -> str:
    return ast.unparse(_WithoutLiterals().visit(copy.deepcopy(condition)))


def _nodes_of_scope(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes inside one, except for those of nested functions and classes."""
    for child in ast.iter_child_nodes(node):
        if not isinstance(child, (*_SCOPES, ast.Lambda)):
            yield child
            yield from _nodes_of_scope(child)


def _header_of(loop: Loop) -> Loop:
    """Return a copy of a loop without its body."""
    header = copy.copy(loop)
    header.body, header.orelse = [], []
    return copy.deepcopy(header)


class _WithoutLiterals(ast.NodeTransformer):
    def visit_Constant(self, node: ast.Constant) -> ast.AST:
        """Hide numbers, and text too, which may be a progress bar's label or a secret."""
        return node if node.value is None or type(node.value) is bool else ast.Name("_")

    def visit_JoinedStr(self, node: ast.JoinedStr) -> ast.AST:
        """Hide an f-string, which versions of Python quote differently."""
        return ast.Name("_")
