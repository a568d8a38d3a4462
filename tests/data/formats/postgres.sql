
create table "events" (
  gateway text not null, run text not null, lane text not null, seq bigint not null,
  device text, type text, time timestamptz not null, received_at timestamptz not null default now(),
  id text, source text, data jsonb, bytes bytea, attributes jsonb,
  primary key (gateway, run, lane, seq));
create index "events_device_time" on "events" (device, time);
create index "events_time" on "events" using brin (time);
create table "events_rejected" (
  gateway text not null, run text not null, lane text not null, seq bigint not null,
  device text, type text, time timestamptz not null, received_at timestamptz not null default now(),
  id text, source text, data bytea, bytes bytea, attributes text, reason text not null,
  primary key (gateway, run, lane, seq));
create table "events_streams" (
  subscription text not null, lane text not null, stream text not null,
  delivered bigint not null, missing bigint not null, first_seq bigint not null, last_seq bigint not null,
  duplicates_removed bigint not null, order_violations bigint not null, last_at timestamptz, state bytea not null,
  version bigint not null default 0,
  primary key (subscription, lane, stream)) with (fillfactor = 50);
create table "events_leases" (
  subscription text not null, lane text not null, service text not null, expires_at timestamptz not null,
  primary key (subscription, lane));
create table "events_erasures" (id text primary key, erased_at timestamptz not null default now());

