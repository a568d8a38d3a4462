-- The general rules of the crate `readings`, as far as SQL can follow them. docs/reference/sinks.md lists the rest.
-- No data may make a query fail, so each cast is guarded.
create or replace view "{table}_readings" as
with stored as not materialized (
  -- With coalesce(device, source), a condition on the device could not use its index.
  select time, gateway, device, id, type, data, attributes -> 'extensions' as extensions
  from "{table}" where device is not null
  union all
  select time, gateway, coalesce(source, ''), id, type, data, attributes -> 'extensions'
  from "{table}" where device is null
),
event as not materialized (
  select time, gateway, device, type, extensions, summary_s,
    -- A summary becomes a list of named values.
    case when summary_s is null then data else (
      select jsonb_agg(jsonb_build_object(
        'name', key, 'value', coalesce(value -> 'mean', value -> 'last'), 'unit', value -> 'unit'
      ))
      from jsonb_each(case when jsonb_typeof(data -> 'series') = 'object' then data -> 'series' end)
    ) end as data
  from stored
  cross join lateral (
    select case when extensions ->> 'tgwindow' ~ '^[0-9]{1,4}$' then (extensions ->> 'tgwindow')::int end as summary_s
  ) length
  -- A fetched raw event has a window too. Its readings are in a summary, and must not count twice.
  where case
    -- Of Tidegate's other events, only a model's alarms are about a device.
    when summary_s is null then coalesce(type, '') not like 'tidegate.%' or extensions ? 'tgmodel'
    when type = 'tidegate.summary' then not exists (
      select from "{table}" correction
      where (correction.device, correction.time, correction.gateway, correction.type)
          = (stored.device, stored.time, stored.gateway, stored.type)
        and correction.data ->> 'corrects' = stored.id
      -- This keeps the planner from reading all corrections of the table.
      offset 0
    )
  end
)
select time, gateway, device, leaf.name as series,
  case
    when sent in ('true', 'false') then (sent = 'true')::int::float8
    when abs(number) < 1e-307 then 0
    when abs(number) < 1e308 then number::float8
  end as value,
  case when number is null and sent !~* '^[-+]?(nan|inf|infinity)$' and sent not in ('null', '') then sent end as text,
  nullif(coalesce(leaf.unit, split_part(split_part(extensions ->> 'tgunits', '"' || leaf.name || '":"', 2), '"', 1)), '')
    as unit,
  summary_s
from event
-- The name of the whole data.
cross join lateral (select coalesce(extensions ->> 'mqtttopic', '') as topic) mqtt
cross join lateral (
  select case
    when extensions ? 'tgseries' then extensions ->> 'tgseries'
    when type = 'mqtt.message' then (
      select coalesce(string_agg(level, '/' order by place), '')
      from unnest(string_to_array(
        case when starts_with(topic || '/', device || '/') then substr(topic, length(device) + 1) else topic end, '/'
      )) with ordinality as levels (level, place)
      where level not in ('', device, 'devices', 'telemetry', 'reading', 'readings', 'events', 'data', 'state', 'json')
    )
    else ''
  end as prefix
) mapping
cross join lateral (
  select case
    when prefix <> '' or jsonb_typeof(data) = 'object' or jsonb_typeof(data -> 0) = 'object' then prefix
    else coalesce(nullif(nullif(type, 'mqtt.message'), ''), substring(topic from '[^/]+$'), 'value')
  end as name
) root
-- The values in the data, with their paths.
cross join lateral (
  with recursive node (name, json, unit, depth) as (
    select root.name, data, null::text, 0
    union all
    select child.name, child.json, child.unit, depth + 1
    from node
    cross join lateral (
      select
        case when jsonb_typeof(coalesce(json -> 'name', json -> 'n')) = 'string'
          then coalesce(json ->> 'name', json ->> 'n') end as name,
        case when jsonb_typeof(coalesce(json -> 'unit', json -> 'u')) = 'string'
          then coalesce(json ->> 'unit', json ->> 'u') end as unit
    ) own
    -- An object such as {"name": "t", "value": 20, "unit": "°C"} describes its own value.
    cross join lateral (
      select case
        when own.name is null and (own.unit is null or node.name = '')
          and not (depth = 0 and extensions ->> 'tgseries' <> '' and json ? 'value') is true then null
        when json ? 'value' then 'value' when json ? 'v' then 'v' when json ? 'vb' then 'vb' when json ? 'vs' then 'vs'
      end as value_key
    ) quantity
    cross join lateral (
      select
        concat_ws('.', nullif(node.name, ''), case when value_key is not null then own.name end, nullif(key, value_key)),
        value, case when key = value_key then own.unit end
      from jsonb_each(case when jsonb_typeof(json) = 'object' then json end)
      where value_key is null or key not in ('name', 'n', 'unit', 'u', 'bn', 'bt')
      union all
      select node.name || case when has_name then '' else '[' || place - 1 || ']' end, value, node.unit
      from jsonb_array_elements(case when jsonb_typeof(json) = 'array' then json end) with ordinality as elements (value, place)
      cross join lateral (
        select jsonb_typeof(value) = 'object' and value ?| '{name,n}' and value ?| '{value,v,vb,vs}' as has_name
      ) element
      where has_name or json -> 100 is null
    ) child (name, json, unit)
    where depth < 6 and jsonb_typeof(node.json) in ('object', 'array')
  )
  select name, unit, json, btrim(json #>> '{}', E' \t\r\n') as sent
  from node where jsonb_typeof(json) not in ('object', 'array') and octet_length(name) <= 250
) leaf
-- A text such as 007 or 12e4 is an identifier.
cross join lateral (
  select case
    when jsonb_typeof(json) = 'number' then json::numeric
    when length(sent) > 1000 then null
    when sent ~ '^[-+]?(0|[1-9][0-9]{0,19}|([0-9]+[.][0-9]*|[.][0-9]+)([eE][-+]?[0-9]{1,3})?|[0-9]+[eE][-+][0-9]{1,3})$'
      then sent::numeric
  end as number
) parsed
