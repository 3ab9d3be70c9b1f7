"""Invalid values that protobuf's JSON parser would turn into other values."""

import json

import pytest
from google.protobuf import any_pb2, descriptor_pb2, descriptor_pool, message_factory, struct_pb2, text_format
from google.protobuf import wrappers_pb2 as wrappers

from dbgrains.core.grains.protobuf import rpc
from dbgrains.json_api.method import ArgumentsError, ProtoJson
from dbgrains.serialization.references import NO_CALLER

FILE = """
name: "input_checks.proto" package: "input_checks" syntax: "proto3"
enum_type { name: "Size" value { name: "SMALL" number: 0 } value { name: "LARGE" number: 1 } }
message_type {
    name: "Photo"
    field { name: "raw_data" number: 1 type: TYPE_BYTES }
    field { name: "size" number: 2 type_name: "Size" }
    field { name: "parts" number: 3 type: TYPE_BYTES label: LABEL_REPEATED }
    field { name: "sizes" number: 4 type_name: "Size" label: LABEL_REPEATED }
    field { name: "copies" number: 5 type_name: "Photo" label: LABEL_REPEATED }
    field { name: "thumbs" number: 6 type_name: "ThumbsEntry" label: LABEL_REPEATED }
    field { name: "wrapped" number: 7 type_name: ".google.protobuf.BytesValue" }
    field { name: "extra" number: 8 type_name: ".google.protobuf.Any" }
    field { name: "notes" number: 9 type_name: ".google.protobuf.Struct" }
    nested_type {
        name: "ThumbsEntry" options { map_entry: true }
        field { name: "key" number: 1 type: TYPE_STRING } field { name: "value" number: 2 type: TYPE_BYTES }
    }
}
"""

URL = "type.googleapis.com/"


@pytest.fixture(scope="module")
def photo_class():
    file = text_format.Parse(FILE, descriptor_pb2.FileDescriptorProto())
    file.dependency.extend(module.DESCRIPTOR.name for module in (any_pb2, struct_pb2, wrappers))
    descriptor = descriptor_pool.Default().AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(descriptor.message_types_by_name["Photo"])


def read(cls, body):
    method = rpc("album", "Upload", "upload", cls, cls)
    return cls.FromString(method.payload_of(ProtoJson(method).call(json.dumps(body).encode(), NO_CALLER)))


@pytest.mark.parametrize(
    ("body", "path"),
    [
        ({"rawData": "data:image/png;base64,YWJjZGU="}, "rawData"),
        ({"raw_data": "YQ==YQ=="}, "raw_data"),
        ({"rawData": "YWJj\n"}, "rawData"),
        ({"size": 1.7}, "size"),
        ({"parts": ["YWJj", "!!!!"]}, "parts[1]"),
        ({"sizes": [0, 0.5]}, "sizes[1]"),
        ({"copies": [{"copies": [{"size": 0.1}]}]}, "copies[0].copies[0].size"),
        ({"thumbs": {"small": "!!!!"}}, "thumbs[...]"),
        ({"wrapped": "!!!!"}, "wrapped"),
        ({"extra": {"@type": f"{URL}input_checks.Photo", "size": 1.5}}, "extra.size"),
        ({"extra": {"@type": f"{URL}google.protobuf.BytesValue", "value": "!!!!"}}, "extra.value"),
        (
            {"extra": {"@type": f"{URL}google.protobuf.Any", "value": {"@type": "x/input_checks.Photo", "size": 0.5}}},
            "extra.value.size",
        ),
    ],
)
def test_invalid_value_is_rejected_with_its_path(photo_class, body, path):
    with pytest.raises(ArgumentsError) as raised:
        read(photo_class, body)

    assert raised.value.path == path


def test_boolean_is_no_enum_number(photo_class):
    with pytest.raises(ArgumentsError, match="size"):
        read(photo_class, {"size": True})


@pytest.mark.parametrize("text", ["+/8=", "+/8", "-_8=", "-_8"])
def test_each_form_of_base64_is_accepted(photo_class, text):
    assert read(photo_class, {"rawData": text}).raw_data == b"\xfb\xff"


def test_valid_values_are_accepted(photo_class):
    notes = {"fields": {"nullValue": 1.5}}
    body = {"sizes": ["LARGE", 1, 1.0, 7], "rawData": "", "wrapped": None, "notes": notes, "extra": {}}

    photo = read(photo_class, body)

    assert (photo.sizes, photo.notes["fields"]["nullValue"]) == ([1, 1, 1, 7], 1.5)
