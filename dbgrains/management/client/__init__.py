"""Inspection: asks the members of a cluster what they do, and puts their answers together.

    inspector       sends questions to one member or to all
    survey          the whole cluster: members, kinds, rates, turns that wait, events
    lost_members    members that went without leaving, from those events
    bottlenecks     the grains for which others wait, from those turns
    explanation     one grain: why it does not answer, and whom it waits for
    grain_state     the declared states of one grain
    reminders       the reminders that have failed, and those that come next
    any_member      asks one member of several that know the answer
    shared_answer   asks once for all who look at the same time

The dashboard and the commands `top`, `why` and `events` show the results. What a member answers is made in
`cluster.reports`. Any process of the cluster can ask, a client too.
"""
