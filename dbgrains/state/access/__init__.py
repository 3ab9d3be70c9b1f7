"""What operators' tools may know of declared state, and how they change it. They use nothing else of this package.

declared   describes the states of a class, and finds their bytes among a grain's stored values
locked     changes the stored state of one grain, on the member that owns it
"""
