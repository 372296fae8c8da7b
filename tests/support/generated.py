"""Generates the parts of the manual and of the Helm chart that follow from the code.

uv run python -m tests.support.generated
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable
from itertools import starmap
from pkgutil import resolve_name
from types import NoneType
from typing import Any, Literal, get_args, get_origin

import attrs

from namesrv.config import RuntimeSettings as NamesrvSettings
from quorate.cluster.parsing import HEADINGS
from quorate.cluster.sections import GROUP_SIZES, NAME_PATTERN, AccessSection, Address, GroupSection, Mode
from quorate.grpc import messages
from quorate.remoting.attributes import GROUP_ATTRIBUTES, TOPIC_ATTRIBUTES
from quorate.runtime.group_settings import ChangeableSettings, RuntimeSettings
from quorate.runtime.settings import INTEGER_MAX, Range, by_property
from tests.support import public_api
from tests.support.trees import BROKER_LAYERS, ROOT


def with_table(page: str, heading: str, rows: list[list[str]]) -> str:
    """Replace the first table below `heading`. The first row is the header."""
    start = page.index(f"## {heading}\n")
    lines = [f"| {' | '.join(row)} |\n" for row in rows]
    lines.insert(1, "|---" * len(rows[0]) + "|\n")
    return page[:start] + re.sub(r"(?m)(^\|.*\n)+", lambda _: "".join(lines), page[start:], count=1)


def default_of(field: attrs.Attribute[Any]) -> str:
    if field.default is attrs.NOTHING:
        return "required"
    if field.default is None or isinstance(field.default, attrs.Factory):
        return "none"
    return f"`{json.dumps(str(field.default) if isinstance(field.default, Address) else field.default)}`"


def meaning_of(field: attrs.Attribute[Any]) -> str:
    text, rule = field.metadata["help"], field.metadata["rule"]
    if not isinstance(rule, Range):
        return text
    return f"{text} ({rule}{f', a multiple of {rule.multiple_of}' if rule.multiple_of else ''})"


def configuration_page(page: str) -> str:
    for section, heading in HEADINGS.items():
        rows = [["key", "default", "meaning", "name in RocketMQ or mqadmin"]]
        for field in sorted(attrs.fields(section), key=lambda field: field.inherited):
            if field.metadata:
                mirrors = field.metadata["mirrors"]
                rows.append([f"`{field.name}`", default_of(field), meaning_of(field), mirrors and f"`{mirrors}`"])
        page = with_table(page, heading, rows)
    in_file = [", ".join(f"`{key}`" for key in by_property(ChangeableSettings)), "from `cluster.toml`", "see above"]
    for node, kind, more in (("broker", RuntimeSettings, [in_file]), ("name server", NamesrvSettings, [])):
        rows = [[f"`{key}`", default_of(field), meaning_of(field)] for key, field in by_property(kind).items()]
        page = with_table(page, f"Runtime settings of a {node}", [["key", "default", "meaning"], *rows, *more])
    rows = [
        [
            f"`{each.name}`",
            owner,
            str(each.default),
            each.values_text,
            each.option and f"`{each.option}`",
            each.help_text,
        ]
        for owner, declared in (("topic", TOPIC_ATTRIBUTES), ("group", GROUP_ATTRIBUTES))
        for each in declared
    ]
    return with_table(page, "Attributes", [["name", "of", "default", "values", "option", "meaning"], *rows])


def schema_of(kind: Any, rule: object = None) -> dict[str, Any]:
    """Return the JSON schema for values of a type that obey `rule`, as far as it is a range."""
    parts = get_args(kind)
    if NoneType in parts:
        return schema_of(parts[0], rule)
    if get_origin(kind) is Literal:
        return {"enum": parts}
    if get_origin(kind) is tuple:
        return {"type": "array", "minItems": len(parts), "maxItems": len(parts), "items": schema_of(parts[0], rule)}
    schema: dict[str, Any] = {"type": {bool: "boolean", int: "integer", float: "number", str: "string"}[kind]}
    if isinstance(rule, Range):
        schema["exclusiveMinimum" if rule.is_open else "minimum"] = rule.lowest
        schema |= {"maximum": rule.highest} if rule.highest != INTEGER_MAX else {}
        schema |= {"multipleOf": rule.multiple_of} if rule.multiple_of else {}
    return schema


def helm_schema(text: str) -> str:
    """Replace the definitions that follow from cluster.toml. They are the end of the file."""
    fields = attrs.fields_dict(attrs.resolve_types(GroupSection))
    settings = {
        name: schema_of(field.type, field.metadata["rule"])
        for name, field in fields.items()
        if name not in ("name", "nodes", "address")  # the chart sets these
    }
    # The rules of these settings are not ranges, so the schema approximates them.
    settings["disk_watermarks"] = schema_of(fields["disk_watermarks"].type, Range(0, 1, is_open=True))
    settings["delay_levels"]["minLength"] = 1
    settings["identity"]["pattern"] = "^[0-9a-f]{32}$"
    definitions = {
        "members": {"enum": GROUP_SIZES},
        "name": {"type": "string", "pattern": f"^{NAME_PATTERN}$"},
        "tlsMode": schema_of(Mode),
        "accessMode": schema_of(attrs.fields(attrs.resolve_types(AccessSection)).mode.type),
    }
    return (
        text[: text.index('    "members": {')]
        + "".join(f'    "{name}": {json.dumps(schema)},\n' for name, schema in definitions.items())
        + '    "settings": {\n      "type": "object",\n      "additionalProperties": false,\n      "properties": {\n'
        + ",\n".join(f'        "{name}": {json.dumps(schema)}' for name, schema in settings.items())
        + "\n      }\n    }\n  }\n}\n"
    )


class _Shown(str):
    """Text that a signature shows without quotes."""

    __repr__ = str.__str__


def call_of(name: str, function: Any) -> str:
    """Return a call as programs write it: without `self` and annotations, and with `...` for a complex default."""
    parameters = []
    for each in inspect.signature(function).parameters.values():
        is_plain = each.default in (each.empty, (), None) or type(each.default) in (bool, int, float, str, bytes)
        if each.name != "self":
            parameters.append(each.replace(annotation=each.empty, default=each.default if is_plain else _Shown("...")))
    return f"`{'async ' * inspect.iscoroutinefunction(function)}{name}{inspect.Signature(parameters)}`"


def api_row(name: str, *, with_parameters: bool) -> list[str]:
    """Return the name or call, and the members."""
    value, short = resolve_name(name), name.rpartition(".")[2]
    shown = public_api.ADMIN_PARTS.get(name) or (short if name in public_api.CLIENT else name)
    members = sorted(public_api.members_of(name).items())
    methods = {key: member for key, member in members if inspect.isfunction(member)}
    fields = [f"`{key}`" for key, _ in members if key not in methods]
    if not with_parameters:
        return [f"`{shown}`", ", ".join([*(f"`{key}()`" for key in methods), *fields])]
    is_called = inspect.isfunction(value) or short in public_api.CONSTRUCTED
    lines = [*starmap(call_of, methods.items()), ", ".join(fields)]
    return [call_of(shown, value) if is_called else f"`{shown}`", "<br>".join(filter(None, lines))]


def error_row(error: type[Exception]) -> list[str]:
    """Return the name, the first paragraph of the docstring, and the base classes."""
    text = " ".join(inspect.getdoc(error).partition("\n\n")[0].split())
    bases = [base.__name__ for base in error.__mro__[1:] if base.__name__[0] != "_"]
    return [f"`{error.__name__}`", text, ", ".join(f"`{base}`" for base in bases[: bases.index("Exception")])]


def api_page(page: str) -> str:
    for heading, names in public_api.SECTIONS.items():
        rows = [api_row(name, with_parameters=heading in ("The client", "Receiving")) for name in names]
        page = with_table(page, heading, [["name", "members"], *rows])
    errors = map(resolve_name, public_api.ERRORS)
    page = with_table(page, "Errors", [["name", "description", "base classes"], *map(error_row, errors)])
    values = ", ".join(f"`{name.rpartition('.')[2]}`" for name in public_api.VALUES)
    return re.sub(r"(?m)(?<=^## Values\n\n).*", f"{values}.", page)


def architecture_page(page: str) -> str:
    layers = [[str(rank), ", ".join(f"`{name}`" for name in layer)] for rank, layer in enumerate(BROKER_LAYERS, 1)]
    return with_table(page, "Layers of the broker", [["layer", "directories and modules"], *reversed(layers)])


def message_stubs(text: str) -> str:
    """Declare a class for each protobuf message. Enum fields are plain numbers at run time."""
    scalars = {"string": "str", "int32": "int", "int64": "int"} | {enum.__name__: "int" for enum in messages._ENUMS}
    text = text[: text.index("class FilterExpression")]
    for name, fields in messages._FIELDS.items():
        text += f"class {name}(_Message):\n"
        for field, kind, rule in ((*row.split(), "")[:3] for row in fields.values()):
            item = scalars.get(kind, kind)
            if rule == "repeated":
                item = f"Repeated{'Scalar' if kind in scalars else 'Composite'}FieldContainer[{item}]"
            text += f"    {field}: ScalarMap[str, {item}]\n" if rule == "map" else f"    {field}: {item}\n"
        text += "\n"
    return text[:-1]


GENERATORS: dict[str, Callable[[str], str]] = {
    "docs/reference/configuration.md": configuration_page,
    "docs/reference/python-api.md": api_page,
    "docs/internals/architecture.md": architecture_page,
    "quorate/grpc/_messages.pyi": message_stubs,
    "deploy/helm/quorate/values.schema.json": helm_schema,
}
"""For each file, the function that brings its text up to date."""

if __name__ == "__main__":
    for path, generate in GENERATORS.items():
        (ROOT / path).write_text(generate((ROOT / path).read_text(encoding="utf-8")), encoding="utf-8")
