#!/usr/bin/env python3
"""Writes each service's model.json from botocore's service model. Tests compare our shapes with these files.

    python3 -m venv v && v/bin/pip install botocore
    v/bin/python node/aws/extract-model.py                           # update all files
    v/bin/python node/aws/extract-model.py events DescribeEventBus   # also add operations to one service

ECR's file has all of its operations. Another service's file keeps the operations that it has.
"""

import json
import pathlib
import sys

import botocore.session

SERVICES = ["cloudwatch", "ecr", "events", "iam", "kms", "secretsmanager", "signer", "sts"]


def item(shape):
    """Returns the shape of a list's items or a map's values, or else the shape itself."""
    if shape.type_name == "list":
        return item(shape.member)
    return item(shape.value) if shape.type_name == "map" else shape


def is_kept(shape):
    # The server does not model the shapes of enhanced scan findings.
    return shape.type_name == "structure" and not shape.name.startswith("Enhanced")


def keep(shape, shapes):
    if shape.name in shapes:
        return
    items = {name: item(member) for name, member in sorted(shape.members.items())}
    nested = {name: member for name, member in items.items() if is_kept(member)}
    shapes[shape.name] = {"members": list(items), "required": shape.required_members}
    if nested:
        shapes[shape.name]["nested"] = {name: member.name for name, member in nested.items()}
    if timestamps := [name for name, member in items.items() if member.type_name == "timestamp"]:
        shapes[shape.name]["timestamps"] = timestamps
    for member in nested.values():
        keep(member, shapes)


def lines(table):
    return ",\n".join(f" {json.dumps(name)}: {json.dumps(table[name])}" for name in sorted(table))


def extract(service, added):
    model = botocore.session.get_session().get_service_model(service)
    file = pathlib.Path(__file__).parent / "src" / service / "model.json"
    known = list(json.loads(file.read_text())["operations"]) if file.exists() else []
    operations, shapes = {}, {}
    for name in model.operation_names if service == "ecr" else known + added:
        operation = model.operation_model(name)
        operations[name] = {
            "input": operation.input_shape.name if operation.input_shape else "",
            "output": operation.output_shape.name if operation.output_shape else "",
            "errors": [error.name for error in operation.error_shapes],
        }
        for shape in filter(None, (operation.input_shape, operation.output_shape)):
            keep(shape, shapes)
    file.write_text(f'{{"operations": {{\n{lines(operations)}\n}}, "shapes": {{\n{lines(shapes)}\n}}}}\n')


for each in SERVICES:
    extract(each, sys.argv[2:] if sys.argv[1:2] == [each] else [])
