-- One claim alone that cannot wait, for a lock that is free and was granted a moment ago: by far the most common. It is what
-- `take` does, in short; whatever is not so plain goes on there. With GET a free lock is answered by nothing, and a fence that
-- is written over by its length: a status would be a table that is made for it.
-- Before version 7 a server refuses NX with GET, and `take` does it all.
if not KEYS[3] and #ARGV[3] <= 7 then
  local pcall, sub, wish = redis.pcall, string.sub, ARGV[4]
  local last, proposed = pcall('GET', KEYS[2]), wish and string.match(wish, '^1@(%d+)$')
  if last and #last == 16 and (proposed or not wish) then
    local time = redis.call('TIME')
    local text = time[1] .. (#time[2] == 6 and time[2] or sub('00000' .. time[2], -6))
    -- Numbers of as many digits compare as their texts do, and those of one period begin alike. To make numbers of them takes
    -- the server as long as a command.
    local period = sub(text, 1, 7)
    if last < text and last > period
      and (not proposed or #proposed == 16 and sub(proposed, 1, 7) == period) then
      if proposed and proposed > last then text = proposed end
      if pcall('SET', KEYS[1], ARGV[1] .. text .. ':' .. ARGV[2], 'NX', 'GET', 'PX', ARGV[3]) == false then
        local set = pcall('SETRANGE', KEYS[2], '0', text)
        if set == 16 then return text end
        redis.call('DEL', KEYS[1])
        return set
      end
    end
  end
end
