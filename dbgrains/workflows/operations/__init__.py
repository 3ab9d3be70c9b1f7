"""How the command line and the dashboard see and repair runs.

They have no application classes and call no grains. So `client` sends `messages` to a member that hosts the workflow,
where `service` handles them. `timeline` turns a run's history into the rows that both display.
"""
