"""A cell holds one actor's mailbox and status. It is one class in four layers, each of which extends the one before:

cell, turns, lifecycle, actor_cell
"""
