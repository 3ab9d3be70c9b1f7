"""Rows of SQLAlchemy and SQLModel in arguments and messages."""

import enum
import uuid
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest
import sqlalchemy
from sqlalchemy import JSON, Column, ForeignKey, Table, orm
from sqlalchemy.ext.mutable import MutableList
from sqlmodel import Field, SQLModel

from dbgrains.serialization.codec import AnnotationCodec
from dbgrains.serialization.message_copy import copied
from tests.support.serialization import model_as_json, model_from_json


class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


LINKS = Table("links", Base.metadata, Column("post", ForeignKey("posts.id")), Column("tag", ForeignKey("tags.id")))


class Tag(Base):
    __tablename__ = "tags"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Post(Base):
    __tablename__ = "posts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    scores: orm.Mapped[list[int]] = orm.mapped_column(MutableList.as_mutable(JSON))
    tags: orm.Mapped[list[Tag]] = orm.relationship(secondary=LINKS)


Labels = Annotated[
    list[str],
    pydantic.BeforeValidator(lambda value: value.split(",") if isinstance(value, str) else value),
    pydantic.PlainSerializer(",".join),
]


class Status(enum.Enum):
    PAID = "paid"


class Line(pydantic.BaseModel):
    price: Decimal


class Account(SQLModel, table=True):
    id: int = Field(primary_key=True)
    credit: int = 0


class Invoice(SQLModel, table=True):
    model_config = pydantic.ConfigDict(use_enum_values=True, val_json_bytes="base64")

    id: int = Field(primary_key=True)
    total: Decimal | None = Field(None, decimal_places=2)
    status: Status | None = None
    digest: bytes = b"none"
    line: Line = Field(Line(price=0), sa_type=JSON)
    notes: pydantic.Json[dict] = Field(default_factory=dict, sa_type=JSON)
    labels: Labels = Field([], sa_type=JSON)
    key: pydantic.UUID4 = Field(default_factory=uuid.uuid4)


class Folder(pydantic.BaseModel):
    invoices: list[Invoice]


@pytest.fixture
def session():
    engine = sqlalchemy.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    Account.__table__.create(engine)
    with orm.Session(engine) as session:
        yield session
    engine.dispose()


def stored(session, row):
    session.add(row)
    session.commit()
    return row


def arrivals(invoice):
    """Round-trip the row as an argument and as a message, each nested in another model, and as a top-level message."""
    folder, codec = Folder(invoices=[invoice]), AnnotationCodec(Folder)
    return [
        *codec.decode(codec.encode(folder)).invoices,
        *model_from_json(Folder, model_as_json(folder)).invoices,
        model_from_json(Invoice, model_as_json(invoice)),
    ]


def test_row_is_not_copied():
    for row in (Tag(1), Account(id=1)):
        assert copied([row])[0] is row


def test_sent_links_are_not_reinserted(session):
    post = stored(session, Post(1, [], [Tag(1)]))

    assert copied([post.tags])[0] is post.tags

    session.commit()
    assert session.execute(LINKS.select()).all() == [(1, 1)]


def test_copied_list_is_detached_from_row(session):
    post = stored(session, Post(1, [5], []))

    copied(post.scores).append(6)

    assert post.scores == [5]
    assert not session.dirty


def test_expired_row_is_loaded_before_send(session):
    as_row, as_any = AnnotationCodec(Account), AnnotationCodec(Any)

    assert as_row.decode(as_row.pack(stored(session, Account(id=1, credit=50)))).credit == 50
    assert as_any.decode(as_any.pack(stored(session, Account(id=2, credit=50)))) == {"id": 2, "credit": 50}


def test_unloadable_row_is_rejected(session):
    account = stored(session, Account(id=1, credit=50))
    session.close()

    with pytest.raises(ValueError, match="not bound to a Session"):
        AnnotationCodec(Account).pack(account)


def test_mistyped_row_keeps_field_types():
    for row in arrivals(Invoice(id=None, total=Decimal("1.505"), key=uuid.NAMESPACE_DNS)):
        assert (row.id, row.total, row.key) == (None, Decimal("1.505"), uuid.NAMESPACE_DNS)


def test_enums_and_bytes_follow_class_config():
    for row in arrivals(Invoice(id=1, status="paid", digest=b"\xff", line=Line(price=1))):
        assert (row.status, row.digest, row.line) == ("paid", b"\xff", Line(price=1))


def test_defaults_ignore_class_config():
    assert [row.digest for row in arrivals(Invoice(id=1))] == [b"none"] * 3


def test_string_encoded_fields_round_trip():
    for row in arrivals(Invoice(id=1, notes={"paid": True}, labels=["a", "b"])):
        assert (row.notes, row.labels) == ({"paid": True}, ["a", "b"])


def test_tableless_subclass_is_sent_as_row():
    class Ticket(SQLModel, table=True):
        key: uuid.UUID = Field(primary_key=True)

    class ShownTicket(Ticket):
        title: str = ""

    orm.configure_mappers()  # as the first query does
    ticket = ShownTicket(key=uuid.uuid4())

    assert model_from_json(ShownTicket, model_as_json(ticket)).key == ticket.key
    assert copied(ticket) is ticket
