"""The reference of HTTP routes, from a node's OpenAPI description."""

from collections import Counter
from collections.abc import Iterator

from harness import Json
from markup import blocks, codes, link, prose, sentence, table

# Larger bounds are those of a Rust type, and tell the reader nothing.
BOUND_MAX = 1_000_000


def render(document: Json) -> dict[str, str]:
    routes = {
        f"`{method.upper()} {path}`": route
        for path, methods in document["paths"].items()
        for method, route in methods.items()
    }
    errors = _usual_errors(routes)
    index = []
    details = []
    for tag in document["tags"]:
        tagged = {name: route for name, route in routes.items() if route["tags"][0] == tag["name"]}
        if tagged:
            rows = ((link(name), route["summary"]) for name, route in tagged.items())
            index.append(table((tag["description"], "purpose"), rows))
            details.append(f"## {tag['description']}")
            details += (blocks(_route(name, route, errors)) for name, route in tagged.items())
    schemas = document["components"]["schemas"].items()
    return {
        "introduction": prose(document["info"]["description"]),
        "index": blocks(index),
        "errors": table(("status", "meaning"), sorted(errors.items())),
        "routes": blocks(details),
        "schemas": blocks(blocks([f"### `{name}`", *_schema(each)]) for name, each in schemas),
    }


def _usual_errors(routes: Json) -> dict[str, str]:
    """Return the meaning of each error status that more than two routes describe alike."""
    uses = Counter(
        (status, response["description"])
        for route in routes.values()
        for status, response in route["responses"].items()
        if int(status) >= 400
    )
    return dict(error for error, count in reversed(uses.most_common()) if count > 2)


def _route(name: str, route: Json, errors: dict[str, str]) -> Iterator[str]:
    yield f"### {name}"
    yield prose(f"{sentence(route['summary'])} {route.get('description', '')}".strip())
    yield table(("parameter", "in", "type", "meaning"), map(_parameter, route["parameters"]))
    if body := route.get("requestBody"):
        yield f"Request body ({_content(body)}): {sentence(body['description'])}"
    usual = []
    rows = []
    headers = {}
    for status, response in route["responses"].items():
        if errors.get(status) == response["description"]:
            usual.append(status)
        else:
            rows.append((status, _content(response), response["description"]))
        for header, value in response.get("headers", {}).items():
            headers[f"`{header}`"] = value["description"]
    rows.append((", ".join(usual), "", f"See {link('common errors')}"))
    yield table(("status", "body", "meaning"), rows)
    yield table(("response header", "meaning"), headers.items())


def _parameter(parameter: Json) -> list[str]:
    meaning = sentence(parameter["description"])
    if parameter["in"] != "path":
        if parameter["required"]:
            meaning += " Required."
        if example := parameter.get("example"):
            meaning += f" Example: {codes(example if isinstance(example, list) else [example])}."
    return [f"`{parameter['name']}`", parameter["in"], _type(parameter["schema"]), meaning]


def _content(body: Json) -> str:
    forms = body.get("content", {}).items()
    return " or ".join(
        f"`{media}`" if media.startswith("text/") else _type(form["schema"])
        for media, form in forms
    )


def _schema(schema: Json) -> Iterator[str]:
    yield prose(schema.get("description", ""))
    rows = []
    for name, field in schema.get("properties", {}).items():
        optional = "" if name in schema.get("required", ()) else ", optional"
        rows.append((f"`{name}`", _type(field) + optional, field.get("description", "")))
    yield table(("field", "type", "meaning"), rows)
    variants = _variants(schema)
    if any("properties" in variant for variant in variants):
        yield "The other fields depend on which of the following forms the object has."
        for variant in variants:
            yield from _schema(variant)
    elif not rows:
        yield f"Type: {_type(schema)}."
    elif "$ref" in schema or variants:
        yield f"The object also has the fields of {_type(schema)}."


def _variants(schema: Json) -> list[Json]:
    return [*schema.get("oneOf", ()), *schema.get("anyOf", ())]


def _type(schema: Json) -> str:
    if "$ref" in schema:
        return link(f"`{schema['$ref'].rpartition('/')[2]}`")
    if "const" in schema:
        return f"`{schema['const']}`"
    if "enum" in schema:
        return " or ".join("null" if value is None else f"`{value}`" for value in schema["enum"])
    if variants := _variants(schema):
        return " or ".join(map(_type, variants))
    if schema.get("format") == "binary":
        return "bytes"
    if "(ms|s|" in schema.get("pattern", ""):
        return "duration"
    kind = schema.get("type", "any")
    if isinstance(kind, list):
        return " or ".join(_type(schema | {"type": each}) for each in kind)
    if kind == "array":
        return f"list of {_type(schema['items'])}"
    if kind != "null" and schema.get("maximum", BOUND_MAX) < BOUND_MAX and "format" not in schema:
        return f"{kind}, {schema['minimum']} to {schema['maximum']}"
    return str(kind)
