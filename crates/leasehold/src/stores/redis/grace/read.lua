-- Returns the remaining ms of the grace or an error, and then the record.
return {grace, redis.pcall('GET', GRACE_RECORD)}
