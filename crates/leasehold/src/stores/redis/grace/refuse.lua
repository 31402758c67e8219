-- Precedes the scripts that grant a lock, or tell a waiter that it has one. A stale copy may show a grant that
-- has ended.
if grace ~= 0 then return type(grace) == 'table' and grace or redis.error_reply('GRACE ' .. grace) end

