"""Persistent state: the values, maps and lists that a grain class declares.

class Hall(Grain):
    sold = State(int, default=0)
    seats = StateMap(str, Seat)
    lines = StateList(str, maxlen=200)
"""
