"""Values come back from plain MessagePack as the types that their annotations name."""

import copy
import enum
import subprocess
import sys
from collections import deque
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field

import starling
from starling._actor_class import declared_actor
from starling._values import ValueType, decode
from starling._wire import encode

T = TypeVar("T")
NOON = datetime(2027, 1, 2, 12, tzinfo=timezone(timedelta(hours=-5)))


class Color(enum.Enum):
    RED = "red"


@dataclass(frozen=True)
class Point:
    x: int
    y: int = 0


@dataclass(frozen=True)
class Voxel(Point):
    z: int = 0


class UserTurn(BaseModel):
    role: Literal["user"] = "user"
    text: str


class AssistantTurn(BaseModel):
    role: Literal["assistant"] = "assistant"
    text: str


class CitedTurn(AssistantTurn):
    source: str


class Page(BaseModel, Generic[T]):
    items: list[T]
    next: "Page[T] | None" = None


class Scalars(BaseModel, strict=True, extra="forbid"):
    color: Color = Color.RED
    aware: datetime = NOON
    naive: datetime = datetime(2027, 1, 2, 3, 4, 5, 6)
    day: date = date(2027, 1, 2)
    hour: time = time(3, 4)
    duration: timedelta = timedelta(days=-1, seconds=1.5)
    price: Decimal = Decimal("1.10")
    data: bytes = b"\xff\x00"
    infinite: float = float("inf")
    points: dict[UUID, tuple[Point, ...]] = {UUID(int=1): (Point(1),)}
    numbers: dict[int, frozenset[int]] = {1: frozenset({2})}
    path: Path = Path("a/b")
    url: pydantic.HttpUrl = pydantic.HttpUrl("https://example.com/a")
    address: IPv4Address = IPv4Address("192.0.2.1")
    token: pydantic.SecretStr = pydantic.SecretStr("hunter2")

    @pydantic.computed_field
    def computed(self) -> int:
        return 1


class Aliased(BaseModel, serialize_by_alias=True):
    sender: str = Field("", alias="from")
    count: int = Field(0, serialization_alias="n")


@pydantic.dataclasses.dataclass
class Positive:
    number: int = Field(1, gt=0)


class Pair(NamedTuple):
    point: Point
    user_turn: UserTurn


@starling.actor("peer")
class Peer:
    async def ping(self) -> None: ...


class Team(BaseModel):
    lead: Peer
    others: list[starling.ActorRef | None]


@dataclass
class Chat:
    turns: list[UserTurn | AssistantTurn]
    recent: deque[Point] = field(default_factory=deque)


@dataclass
class Started:
    job: int


@dataclass
class Finished:
    job: int
    result: str | None = None


PEER = starling.get_actor(Peer, "k")
TURNS = [UserTurn(text="a"), AssistantTurn(text="a")]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Point | None, None),
        (UserTurn | None, None),
        (UserTurn | None, TURNS[0]),
        (dict[Color, list[Point | None]], {Color.RED: [Point(1), None]}),
        (tuple[frozenset[Point], Path, date], (frozenset({Point(1)}), Path("a"), NOON.date())),
        (Scalars, Scalars()),
        (Aliased, Aliased(**{"from": "ada"}, count=2)),
        (Page[Point], Page[Point](items=[], next=Page[Point](items=[Point(1)]))),
        (pydantic.RootModel[list[Color]], pydantic.RootModel[list[Color]]([Color.RED])),
        (list[Annotated[UserTurn | AssistantTurn, Field(discriminator="role")]], TURNS),
        (list[str | UserTurn], ["a", TURNS[0]]),
        (list[Point | Voxel], [Point(1), Voxel(1)]),
        (list[Started | Finished], [Started(1), Finished(1)]),
        (Chat, Chat(TURNS, deque([Point(1)]))),
        (Pair, Pair(Point(1), TURNS[0])),
        (list[Positive], [Positive(2)]),
        (pydantic.HttpUrl, Scalars().url),
        (dict[str, Peer | None], {"a": PEER, "b": None}),
        (Team, Team(lead=PEER, others=[None])),
    ],
    ids=lambda value: str(value)[:40],
)
def test_value_comes_back_as_itself(annotation: Any, value: object) -> None:
    value_type = ValueType(annotation)
    for restored in (value_type.decode(encode(value)), value_type.convert(decode(encode(value)))):
        assert restored == value
        assert type(restored) is type(value)
        assert encode(restored) == encode(value)


def test_encoding_is_plain_data_by_field_name() -> None:
    assert msgspec.msgpack.decode(encode([Chat(TURNS[:1]), Aliased(count=2)])) == [
        {"turns": [{"role": "user", "text": "a"}], "recent": []},
        {"sender": "", "count": 2},
    ]


def test_handle_stays_a_typed_handle() -> None:
    team = ValueType(Team).decode(encode(Team(lead=PEER, others=[PEER])))
    for handle in (team.lead, copy.deepcopy(team).lead, copy.copy(PEER)):
        assert isinstance(handle, Peer) and isinstance(handle, starling.ActorRef)
        assert not hasattr(handle, "pong")
    assert team.others == [PEER]


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (list[Point], [{"x": "secret"}], r"Expected `int`, got `str` - at `\$\[0\].x`"),
        (list[UserTurn], [{"text": ["secret"]}], r"`UserTurn` \(`text`: .* - at `\$\[0\]`"),
        (Chat, {"turns": ["secret"]}, "turns.0"),
        (Positive, {"number": 0}, "`number`: Input should be greater than 0"),
        (Peer, "secret", "Expected a handle to `Peer`, got `str`"),
        (list[Point], [Voxel(1)], r"`\$.z` belongs to the subclass `Voxel`"),
        (AssistantTurn, CitedTurn(text="", source="secret"), "subclass `CitedTurn`"),
    ],
)
def test_error_names_the_place_but_not_the_value(
    annotation: Any, value: object, message: str
) -> None:
    with pytest.raises(msgspec.ValidationError, match=message) as raised:
        ValueType(annotation).convert(decode(encode(value)))
    assert "secret" not in str(raised.value)


def test_field_of_newer_code_is_ignored() -> None:
    assert ValueType(Point).convert({"x": 1, "label": "new"}) == Point(1)


@pytest.mark.parametrize("annotation", [Finished | Started, UserTurn | dict[str, Any]])
def test_union_that_would_change_a_class_is_refused(annotation: Any) -> None:
    with pytest.raises(TypeError, match="can be alike; use classes that differ in a `Literal`"):
        ValueType(annotation)


@pytest.mark.parametrize("annotation", [date | str, str | Path | None, list[UUID | str]])
def test_union_that_would_leave_a_value_as_text_is_refused(annotation: Any) -> None:
    with pytest.raises(TypeError, match="is sent as text, so it would arrive as `str`"):
        ValueType(annotation)


def test_unknown_class_is_not_encoded() -> None:
    class Opaque:
        pass

    class Holder(BaseModel, arbitrary_types_allowed=True):
        value: Opaque

    for value in (Opaque(), Holder(value=Opaque())):
        with pytest.raises(TypeError, match="cannot encode an object of type Opaque"):
            encode(value)


@dataclass
class Account:
    color: Color
    opened: datetime
    points: dict[int, Point]
    tags: set[str]
    data: bytes
    friend: starling.ActorRef


class AccountModel(BaseModel):
    color: Color
    opened: datetime
    points: dict[int, Point]
    tags: set[str]
    data: bytes
    friend: Peer


# An `Account`, as release 0.2.0 encoded it.
SAVED_BY_0_2_0 = bytes.fromhex(
    "86a5636f6c6f72a3726564a66f70656e6564d6ff6b392d10a6706f696e7473810182a17802a17900a4746167"
    "7391a161a464617461c401ffa6667269656e64c7090193a470656572a16bc0"
)


@pytest.mark.parametrize("cls", [Account, AccountModel])
def test_state_of_release_0_2_0_loads_whole(cls: type) -> None:
    @starling.actor("account", durable=True)
    class Actor:
        state: cls

    assert declared_actor(Actor).decode_state(SAVED_BY_0_2_0) == cls(
        color=Color.RED, opened=NOON, points={1: Point(2)}, tags={"a"}, data=b"\xff", friend=PEER
    )


def test_read_only_method_needs_a_durable_actor() -> None:
    with pytest.raises(TypeError, match="`status` is read-only.*`durable=True`"):

        @starling.actor("volatile")
        class Volatile:
            @starling.read_only
            async def status(self) -> None: ...


def test_only_a_union_of_classes_needs_pydantic() -> None:
    code = """
import dataclasses, sys
sys.modules["pydantic"] = None
from starling._values import ValueType
from starling._wire import encode

A, B = (dataclasses.make_dataclass(name, [(name, int)]) for name in "AB")
assert ValueType(list[A | None]).decode(encode([A(1)])) == [A(1)]
ValueType(A | B)
"""
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=60)
    assert b"install `pydantic`" in result.stderr.splitlines()[-1]
