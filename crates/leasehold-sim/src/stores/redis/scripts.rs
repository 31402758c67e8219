//! Runs the scripts that the client sends, in Lua 5.1 as Redis does.

use std::cell::RefCell;
use std::collections::BTreeMap;

use mlua::{Function, Lua, LuaString, Value, Variadic};

use super::reply::{Bytes, Reply};

const PRELUDE: &str = "
local sha1hex, decode = ...
redis = {sha1hex = sha1hex}
function redis.pcall(...) return run_command(...) end
cjson = {decode = decode}
function redis.call(...)
  local reply = run_command(...)
  if type(reply) == 'table' and reply.err then error(reply.err, 0) end
  return reply
end
function redis.error_reply(text) return {err = text} end
redis.REPL_NONE, redis.REPL_ALL, replication = 0, 3, 3
function redis.set_repl(targets) replication = targets end
function redis.acl_check_cmd() return true end";

thread_local! {
    static LUA: Lua = start().expect("Lua");
    static SCRIPTS: RefCell<BTreeMap<Bytes, Script>> = RefCell::default();
}

struct Script {
    name: &'static str,
    text: Bytes,
    /// A marker has none. Each incarnation has a marker of its own, and Lua can keep only a few thousand functions.
    compiled: Option<Function>,
}

fn sha1(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}

fn start() -> mlua::Result<Lua> {
    let lua = Lua::new();
    let sha1hex = lua.create_function(|_, text: LuaString| Ok(sha1(&text.as_bytes())))?;
    let decode = lua.create_function(|lua, text: LuaString| {
        from_json(lua, &serde_json::from_slice(&text.as_bytes()).map_err(mlua::Error::external)?)
    })?;
    lua.load(PRELUDE).call::<()>((sha1hex, decode))?;
    Ok(lua)
}

fn from_json(lua: &Lua, json: &serde_json::Value) -> mlua::Result<Value> {
    Ok(match json {
        serde_json::Value::Bool(flag) => Value::Boolean(*flag),
        serde_json::Value::Number(number) => Value::Number(number.as_f64().expect("a number")),
        serde_json::Value::String(text) => Value::String(lua.create_string(text)?),
        serde_json::Value::Object(fields) => {
            let table = lua.create_table()?;
            for (key, value) in fields {
                table.set(key.as_str(), from_json(lua, value)?)?;
            }
            Value::Table(table)
        }
        other => panic!("unexpected JSON: {other}"),
    })
}

fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    Ok(match reply {
        Reply::Nil => Value::Boolean(false),
        Reply::Int(number) => Value::Integer(number),
        Reply::Bulk(bytes) => Value::String(lua.create_string(bytes)?),
        Reply::Status(text) => Value::Table(lua.create_table_from([("ok", text)])?),
        Reply::Error(text) => Value::Table(lua.create_table_from([("err", text)])?),
        Reply::Array(items) | Reply::Map(items) | Reply::Push(items) => {
            let items: mlua::Result<Vec<_>> = items.into_iter().map(|item| to_lua(lua, item)).collect();
            Value::Table(lua.create_sequence_from(items?)?)
        }
    })
}

fn from_lua(value: Value) -> Reply {
    match value {
        Value::Boolean(true) => Reply::Int(1),
        Value::Integer(number) => Reply::Int(number),
        #[expect(clippy::cast_possible_truncation, reason = "as Redis does")]
        Value::Number(number) => Reply::Int(number as i64),
        Value::String(text) => Reply::Bulk(text.as_bytes().to_vec()),
        Value::Table(table) => match ["err", "ok"].map(|key| table.get::<Option<String>>(key).ok().flatten())
        {
            [Some(error), _] => Reply::Error(error),
            [_, Some(status)] => Reply::Status(status),
            _ => Reply::Array(
                table.sequence_values::<Value>().map(|it| from_lua(it.expect("a value"))).collect(),
            ),
        },
        _ => Reply::Nil,
    }
}

/// What traces call a script. The library's scripts name themselves in a comment.
fn name_of(text: &[u8]) -> &'static str {
    const NAMES: [&str; 11] = [
        "acquire", "release", "refresh", "renew", "revoke", "inspect", "announce", "reserve", "index",
        "reclaim", "withdraw",
    ];
    match String::from_utf8_lossy(text).lines().find_map(|line| line.strip_prefix("-- leasehold: ")) {
        Some("start_grace" | "read_grace") => "grace",
        Some("default_grace") => "default_grace",
        _ if text.starts_with(b"return 1 -- leasehold") && text.ends_with(b"is not new") => "past",
        _ if text.starts_with(b"return 1 -- leasehold") => "marker",
        own => NAMES.into_iter().find(|name| own == Some(name)).unwrap_or("script"),
    }
}

fn compile(name: &str, text: &[u8]) -> Function {
    LUA.with(|lua| lua.load(text).set_name(name).into_function()).expect("a script")
}

/// Compiles a script once for all runs, and returns its digest.
pub(super) fn load(text: &[u8]) -> Bytes {
    let digest = sha1(text).into_bytes();
    SCRIPTS.with_borrow_mut(|scripts| {
        scripts.entry(digest.clone()).or_insert_with(|| {
            let name = name_of(text);
            let compiled = (!matches!(name, "marker" | "past")).then(|| compile(name, text));
            Script { name, text: text.into(), compiled }
        });
    });
    digest
}

pub(super) fn name(digest: &[u8]) -> &'static str {
    SCRIPTS.with_borrow(|scripts| scripts[digest].name)
}

pub(super) fn source(digest: &[u8]) -> Bytes {
    SCRIPTS.with_borrow(|scripts| scripts[digest].text.clone())
}

/// Whether the running script's commands reach the replicas. The stand-in applies that only to messages.
pub(super) fn is_replicated() -> bool {
    LUA.with(|lua| lua.globals().get::<u8>("replication")).expect("a number") != 0
}

fn word(value: &Value) -> Bytes {
    match value {
        Value::String(text) => text.as_bytes().to_vec(),
        Value::Integer(number) => number.to_string().into_bytes(),
        Value::Number(number) => number.to_string().into_bytes(),
        other => panic!("a script passed {other:?} to a command"),
    }
}

/// Runs a loaded script, whose commands go to `call`.
pub(super) fn run(
    digest: &[u8],
    keys: &[Bytes],
    arguments: &[Bytes],
    call: &mut dyn FnMut(&[Bytes]) -> Reply,
) -> Reply {
    let script = SCRIPTS.with_borrow(|scripts| {
        let Script { name, text, compiled } = &scripts[digest];
        compiled.clone().unwrap_or_else(|| compile(name, text))
    });
    let reply = LUA.with(|lua| {
        for (name, words) in [("KEYS", keys), ("ARGV", arguments)] {
            lua.globals().set(name, to_lua(lua, Reply::Array(words.iter().map(Reply::text).collect()))?)?;
        }
        lua.scope(|scope| {
            let run = scope.create_function_mut(|lua, words: Variadic<Value>| {
                to_lua(lua, call(&words.iter().map(word).collect::<Vec<_>>()))
            })?;
            lua.globals().set("run_command", run)?;
            script.call::<Value>(())
        })
    });
    match reply {
        Ok(reply) => from_lua(reply),
        // A command's error starts with its code. Anything else is a bug in the script.
        Err(mlua::Error::RuntimeError(text)) if text.bytes().take(3).all(|it| it.is_ascii_uppercase()) => {
            Reply::Error(text.lines().next().unwrap_or_default().into())
        }
        Err(error) => panic!("a script failed: {error}"),
    }
}
