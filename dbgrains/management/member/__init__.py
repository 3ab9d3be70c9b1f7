"""Reports: what a member tells operators about itself and its grains. The asking side is `dbgrains.management.client`.

    messages        the questions and the answers
    activity        what the member does: kinds, rates, running turns
    activation      what one grain does: its turns with their stacks, whom it waits for, and who waits for it
    state           the declared states of one grain, as the `json_form` of their values
    call_meter      measures methods while an operator looks
    event_log       what has happened to the member lately

Reports are bounded, and no question changes or activates anything. Nothing is measured before the first question, nor
some seconds after the last one.
"""
