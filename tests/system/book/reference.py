"""Generates the pages in docs/reference from the sources. The CLI's own tests generate commands.md, and the monitoring tests metrics.md."""

import collections
import math
import re

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

from testkit import ROOT, markdown_table

TYPES_SOURCE = "".join(file.read_text() for file in sorted(ROOT.glob("crates/types/src/*.rs")))
ERROR_TITLES = {
    "Fault": "Faults of nodes and stores",
    "Refusal": "Refusals of the cluster",
    "StoreRefusal": "Refusals of the store",
    "WatchRefusal": "Refusals of a watch",
    "MembersRefusal": "Refusals of a membership change",
    "AccessRefusal": "Refusals of access control",
}
# A row of the macro `table!`.
ERROR_ROW = re.compile(r'((?:^ {8}///.*\n)+) {8}#\[error((?s:.*?))=> "(\w+)", (\w+), (\w+), (\w+), (.+);', re.MULTILINE)
ErrorRow = collections.namedtuple("ErrorRow", "reason meaning remedy retry grpc_status exit_code metadata")


def uncomment(text):
    """The paragraphs of a Rust or TOML comment, each on one line."""
    return [" ".join(paragraph.split()) for paragraph in re.sub(r"(?m)^ *(///|#) ?", "", text).split("\n\n")]


def config(file):
    """In the file, blank lines separate the entries. Each is a comment, and then a section, a key, or a key that is commented out."""
    text = re.sub(r"docs/(\S*?)(\w+)\.md", r"[\2](../\1\2.md)", (ROOT / "config" / file).read_text())
    introduction, *entries = text.strip().split("\n\n")
    yield from uncomment(introduction)
    yield "## General"
    section = ""
    for entry in entries:
        comment, line = entry.rsplit("\n", 1)
        assert all(it.startswith("#") for it in comment.splitlines()), f"{file}: give each key its own comment:\n{entry}"
        if line.startswith("["):
            section = line.strip("[]") + "."
            yield f"## `{line}`"
        else:
            key, value = line.lstrip("# ").split(" = ", 1)
            is_example = line.startswith("#") or "Required" in comment or "By default" in comment
            yield f"### {section}{key}\n\n{'Example' if is_example else 'Default'}: `{key} = {value}`"
        yield from uncomment(comment)


def retry_advice(status, applied, delay):
    if applied == "MAYBE_APPLIED":
        is_fault = status in ("Unknown", "Internal")
        return "Only with the same request id, or the same token and nonzero sequence." if is_fault else "Yes, as a new write with the next sequence."
    return "Do not retry automatically. The request was not applied." if delay == "NEVER" else "Yes, after a backoff. It was not applied."


def metadata_keys(variant):
    """Each field of the variant is a key. A field that is a struct has one key for each of its own fields."""
    structs = dict(re.findall(r"(\w+) \{ (.*) \}", TYPES_SOURCE.split("\nstruct_fields! {")[1].split("\n}")[0]))
    fields = re.findall(r"(?m)^ {12}(\w+): (?:Option<)?(\w+)", variant)
    return [key for name, kind in fields for key in structs.get(kind, name).split(", ")]


def error_rows(enum):
    rows = TYPES_SOURCE.split(f"pub enum {enum} {{")[1].split("\n}")[0]
    for comment, variant, reason, status, exit_code, applied, delay in ERROR_ROW.findall(rows):
        meaning, *remedy = uncomment(comment)
        assert remedy, f"the comment of {reason} needs a second paragraph that says what to do"
        yield ErrorRow(
            reason=reason,
            meaning=meaning,
            remedy=" ".join(remedy),
            retry=retry_advice(status, applied, delay),
            grpc_status=re.sub(r"\B(?=[A-Z])", "_", status).upper(),
            exit_code=re.search(rf"pub const {exit_code}: u8 = (\d+);", TYPES_SOURCE)[1],
            metadata=metadata_keys(variant),
        )


def errors():
    for enum, title in ERROR_TITLES.items():
        yield f"## {title}"
        for row in error_rows(enum):
            metadata = f" Metadata: `{'`, `'.join(row.metadata)}`." if row.metadata else ""
            yield f"### {row.reason}\n\n{row.meaning}"
            yield (
                f"- **What to do:** {row.remedy}\n- **Safe to retry?** {row.retry}\n"
                f"- gRPC status `{row.grpc_status}`, exit code {row.exit_code}.{metadata}"
            )


def limits():
    constants = re.findall(r"(?m)((?:^///.*\n)+)pub const (\w+_MAX): usize = ([\d_]+)(?: << (\d+))?;", TYPES_SOURCE)
    factors = {"KIB": 1 << 10, "MIB": 1 << 20} | {name: int(base) << int(shift or 0) for _, name, base, shift in constants}
    assert len(constants) == len(re.findall(r"(?m)^pub const \w+_MAX:", TYPES_SOURCE)), "cannot parse a limit in crates/types"
    yield markdown_table(["Limit", "Value"], [[uncomment(about)[0], f"{factors[name]:,}"] for about, name, *_ in constants])

    yield "## Fixed limits of the servers"
    rows = []
    for group, server in {"node_limits! {": "node", "OF_NODES:": "node", "OF_STORES:": "store", "OF_PORTS:": "both"}.items():
        table = (ROOT / "crates/limits/src/table.rs").read_text().split(group)[1].split("\n}")[0]
        entries = re.findall(r'(\w+_max) = ([^,]+),\s+"(.*)", \w+([,;])', table)
        assert len(entries) == table.count("_max = "), f"cannot parse a limit in {group}"
        for name, value, unit, end in entries:
            # A configurable limit continues with its range. A limit of 0 gets its value at run time.
            if end == ";" and value != "0":
                number = math.prod(factors.get(factor) or int(factor) for factor in value.split(" * "))
                rows.append([f"`{name}`", server, f"{number:,} {unit}"])
    yield markdown_table(["Name", "Server", "Value"], rows)


def type_link(name, package):
    project, api_name, *_, short = name.lstrip(".").split(".")
    return f"[{short}]({'' if api_name == package else f'{api_name}-api.md'}#{short.lower()})" if project == "leasehold" else short


def field_type(field, message, package):
    name = type_link(field.type_name, package) if field.type_name else FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
    for entry in message.nested_type:
        if entry.options.map_entry and field.type_name.endswith(f".{entry.name}"):
            return "map of " + " to ".join(field_type(it, entry, package) for it in entry.field)
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name} (oneof `{message.oneof_decl[field.oneof_index].name}`)"
    return f"repeated {name}" if field.label == field.LABEL_REPEATED else name


def commented(file, parent, path, field):
    """Yields each element of a repeated field of a descriptor, with its source path and its comment."""
    comments = {tuple(it.path): it.leading_comments or it.trailing_comments for it in file.source_code_info.location}
    for index, element in enumerate(getattr(parent, field)):
        own_path = (*path, parent.DESCRIPTOR.fields_by_name[field].number, index)
        yield element, own_path, re.sub(r"(?m)^ ", "", comments.get(own_path, "")).strip()


def api(package):
    descriptors = FileDescriptorSet.FromString((ROOT / "crates/api/src/generated/descriptors.bin").read_bytes())
    files = [file for file in descriptors.file if file.package == f"leasehold.{package}.v1"]
    files.sort(key=lambda file: not file.name.endswith(f"/{package}.proto"))
    for file in files:
        for service, path, about in commented(file, file, (), "service"):
            yield f"## {service.name}\n\n{about}"
            for method, _, about in commented(file, service, path, "method"):
                request = "stream " * method.client_streaming + type_link(method.input_type, package)
                response = "stream " * method.server_streaming + type_link(method.output_type, package)
                yield f"### {service.name}.{method.name}\n\n`/{file.package}.{service.name}/{method.name}`: {request} → {response}\n\n{about}"
    yield "## Messages and enums"
    for file in files:
        for message, path, about in commented(file, file, (), "message_type"):
            rows = [[f"`{it.name}`", field_type(it, message, package), text] for it, _, text in commented(file, message, path, "field")]
            yield f"### {message.name}\n\n{about}"
            yield markdown_table(["Field", "Type", "Description"], rows) if rows else "No fields."
        for enum, path, about in commented(file, file, (), "enum_type"):
            yield f"### {enum.name}\n\n{about}"
            yield markdown_table(["Value", "Description"], [[f"`{it.name}`", text] for it, _, text in commented(file, enum, path, "value")])
