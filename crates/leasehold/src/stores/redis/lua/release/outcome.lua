-- What release.lua and withdraw.lua answer for a claim.
local Outcome = {}

Outcome.NOT_HELD = 0
Outcome.RELEASED = 1
Outcome.HELD_BY_OTHER = 2
-- Like the last two, but more waiters may be able to enter. The client must continue.
Outcome.RELEASED_UNFINISHED = 3
Outcome.HELD_BY_OTHER_UNFINISHED = 4

return Outcome
