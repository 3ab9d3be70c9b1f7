"""Copies of exceptions, for the replay of a step and for the caller of a grain. Start with `failure_record`.

Unlike with pickle, a copy imports nothing and calls no constructor of the exception.

    failure_record            the format
    recorder, failure_copy    write the record of any exception for a journal, and rebuild the exception
    validation_errors         the special cases of Django and pydantic
    kept_class                gives a caller the class of a GrainError with `keep_class=True`
    kept_attributes           encodes the attributes of such an error with their types
"""
