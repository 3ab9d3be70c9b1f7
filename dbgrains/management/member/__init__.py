"""The member's side of the operator tools. The querying side is `dbgrains.management.client`.

    operator        the service that receives queries and commands; start here
    messages        the report requests and their replies
    activity        the member's kinds, call rates and running turns
    activation      one grain's turns with their stacks, the calls that it awaits, and its queued messages
    state           one grain's declared state, shortened by `json_form`
    databases       whether the member's databases accept writes
    call_meter      samples method calls while an operator is watching
    event_log       the member's recent events

Reports have a bounded size, and none changes or activates anything. Sampling starts with the first query and stops a
few seconds after the last.
"""
