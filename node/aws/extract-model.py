#!/usr/bin/env python3
"""Extracts a model.json from botocore's service model. Tests compare our shapes with it.

    python3 -m venv v && v/bin/pip install boto3
    v/bin/python node/aws/extract-model.py ecr > node/aws/src/ecr/model.json
    v/bin/python node/aws/extract-model.py secretsmanager CreateSecret … > node/aws/src/secretsmanager/model.json

If no operations are named, all are extracted.
"""

import json
import sys

import botocore.session

service, *names = sys.argv[1:]
model = botocore.session.get_session().get_service_model(service)
operations, shapes = {}, {}


def keep(shape):
    if shape.type_name == "list":
        return keep(shape.member)
    if shape.type_name == "map":
        return keep(shape.value)
    # Skip the shapes of enhanced scan findings, which the server does not model.
    if shape.type_name != "structure" or shape.name in shapes or shape.name.startswith("Enhanced"):
        return
    shapes[shape.name] = {"members": sorted(shape.members), "required": shape.required_members}
    for member in shape.members.values():
        keep(member)


for name in sorted(names or model.operation_names):
    operation = model.operation_model(name)
    used = [shape for shape in (operation.input_shape, operation.output_shape) if shape]
    operations[name] = {
        "input": operation.input_shape.name if operation.input_shape else "",
        "output": operation.output_shape.name if operation.output_shape else "",
        "errors": [error.name for error in operation.error_shapes],
    }
    for shape in used:
        keep(shape)


def lines(table):
    return ",\n".join(f" {json.dumps(name)}: {json.dumps(table[name])}" for name in sorted(table))


print(f'{{"operations": {{\n{lines(operations)}\n}}, "shapes": {{\n{lines(shapes)}\n}}}}')
