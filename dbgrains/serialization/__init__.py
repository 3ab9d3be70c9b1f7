"""Serialization of users' values: arguments, results, state and registered messages.

The rule:

1. The receiver rebuilds each value from its annotation. Validators and `__post_init__` run again.
2. A pydantic model is sent whole: with secrets, excluded fields and `model_fields_set`.
3. An untyped position (`Any`, a bare `dict` or `list`) deserializes to plain dicts, lists and scalars.
4. A value that would lose data is refused by its sender. `save` also rejects one that would load as another type.
5. Web clients see no more than FastAPI would show. The `gateway` docstring has the one exception.

The type tree:

`tree.node_of` compiles an annotation into a tree with one node per position in a value. For `list[Order]` that is an
`Items` node, a `Record` or `Model` node below it, and a node for each field of `Order`. A node's `write` turns a value
into its *plain form*, which msgspec can encode, and `read` turns it back. Most subtrees need neither, so msgspec
handles them directly. Inside a model, dbgrains writes and pydantic reads. A `Mode` selects the variant of the tree for
a call, a state, a message or the gateway.

The tree writes every model whose position names a class. So a model that remains in the plain form is in an untyped
position, and `web` gives it a second form for web clients. If the tree misjudges a position, it hides too much rather
than too little.

A type that the tree does not support is rejected where it is declared, and an object whose class `classes` lacks where
it is encoded. Prefer that error to a new special case.

    codec, messages                 entry points: one annotation, one registered message class
    classes                         the table of scalars, containers, records and refused classes
    tree                            chooses the node for an annotation
    nodes, records, annotated       collections and unions; classes with fields; `Annotated`
    models, model_reader            write and read pydantic models
    protobuf, protobuf_input        Protobuf messages in stored values; what their JSON parser lets through
    deep_values                     gives recursive conversions enough stack for any stored value
    aliases, name_fallback          read data from before a model gained aliases
    conversions                     finds the old keys that the application converts itself
    stored_names, stand_ins         `stored_as` of a dataclass field; applies it to a value without an annotation
    written_keys                    gives such data the current keys, for a merge
    writer_source                   generates the function that writes the fields of a record or model
    after_decode                    checks constraints outside models, and fills in dataclass defaults
    losses, changes                 refuse a value by the classes in it; compare it with its round trip
    open_positions, object_walk     find the parts of a value that need those checks; the objects in them, by class
    type_check                      recognizes the values that need neither
    redaction                       removes input values from validation errors
    nesting                         the limit on nested lists and dicts
    stable_digest                   recognizes equal arguments across processes and deployments
    json_trailer                    carries the web form of a message that has no keys
    web                             hides secrets from web clients, and reads and writes their JSON
    transcoding                     writes the JSON of plain models without creating them
    annotations, pydantic_api       helpers for `typing` and pydantic
    plain, references               scalars and msgpack extensions; grain references
    times                           offsets, zones and folds
    large_values, msgpack_parts     decode large values in chunks
    exceptions/                     records and copies of exceptions
"""
