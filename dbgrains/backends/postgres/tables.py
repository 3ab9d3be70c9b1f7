"""The CREATE statement of every table and index, by name. Each store creates its own group, through `schema`."""

from typing import Final

STATE_TABLES: Final = {
    "dbgrains_grains": """
CREATE TABLE IF NOT EXISTS dbgrains_grains (
    cluster text, grain text, token bigint NOT NULL, version bigint NOT NULL DEFAULT 0,
    write_id text NOT NULL DEFAULT '', PRIMARY KEY (cluster, grain)
)""",
    "dbgrains_values": """
CREATE TABLE IF NOT EXISTS dbgrains_values (
    cluster text, grain text, name text, value bytea NOT NULL, PRIMARY KEY (cluster, grain, name)
)""",
    "dbgrains_entries": """
CREATE TABLE IF NOT EXISTS dbgrains_entries (
    cluster text, grain text, name text, key bytea, value bytea NOT NULL, PRIMARY KEY (cluster, grain, name, key)
)""",
}

INDEX_TABLES: Final = {
    "dbgrains_index_entries": """
CREATE TABLE IF NOT EXISTS dbgrains_index_entries (
    cluster text, grain text, name text, entry bytea NOT NULL, PRIMARY KEY (cluster, grain, name)
)""",
    "dbgrains_index_order": """
CREATE INDEX IF NOT EXISTS dbgrains_index_order ON dbgrains_index_entries (cluster, entry)
""",
    "dbgrains_indexes": """
CREATE TABLE IF NOT EXISTS dbgrains_indexes (
    cluster text, kind text, name text, version text NOT NULL, PRIMARY KEY (cluster, kind, name)
)""",
}

REMINDER_TABLES: Final = {
    "dbgrains_reminders": """
CREATE TABLE IF NOT EXISTS dbgrains_reminders (
    cluster text, grain text COLLATE "C", name text COLLATE "C", queue int NOT NULL, version bigint NOT NULL,
    due_us bigint NOT NULL, at_us bigint NOT NULL, failed boolean NOT NULL, plan text NOT NULL, progress text NOT NULL,
    PRIMARY KEY (cluster, grain, name)
)""",
    "dbgrains_reminders_queue": """
CREATE INDEX IF NOT EXISTS dbgrains_reminders_queue
    ON dbgrains_reminders (cluster, queue, failed, at_us, grain, name)""",
}

TOPIC_TABLES: Final = {
    "dbgrains_topics": """
CREATE TABLE IF NOT EXISTS dbgrains_topics (
    cluster text, topic text COLLATE "C", epoch bigint NOT NULL, sequence bigint NOT NULL DEFAULT 0,
    is_active boolean NOT NULL DEFAULT false, PRIMARY KEY (cluster, topic)
)""",
    "dbgrains_subscribers": """
CREATE TABLE IF NOT EXISTS dbgrains_subscribers (
    cluster text, topic text COLLATE "C", subscriber text COLLATE "C", guarantee text NOT NULL,
    PRIMARY KEY (cluster, topic, subscriber)
)""",
    "dbgrains_positions": """
CREATE TABLE IF NOT EXISTS dbgrains_positions (
    cluster text, topic text COLLATE "C", subscriber text COLLATE "C", epoch bigint NOT NULL, sequence bigint NOT NULL,
    PRIMARY KEY (cluster, topic, subscriber)
)""",
    "dbgrains_messages": """
CREATE TABLE IF NOT EXISTS dbgrains_messages (
    cluster text, topic text COLLATE "C", epoch bigint, sequence bigint, count int NOT NULL, at_ms bigint NOT NULL,
    data bytea NOT NULL, PRIMARY KEY (cluster, topic, epoch, sequence)
)""",
    "dbgrains_publish_keys": """
CREATE TABLE IF NOT EXISTS dbgrains_publish_keys (
    cluster text, topic text COLLATE "C", key bytea, epoch bigint NOT NULL, sequence bigint NOT NULL,
    at_ms bigint NOT NULL, PRIMARY KEY (cluster, topic, key)
)""",
    # It is partial, so that the planner cannot choose it for a lookup by key, whatever the statistics.
    "dbgrains_publish_keys_age": """
CREATE INDEX IF NOT EXISTS dbgrains_publish_keys_age ON dbgrains_publish_keys (cluster, topic, at_ms) WHERE sequence > 0
""",
}

MEMBER_TABLES: Final = {
    "dbgrains_members": """
CREATE TABLE IF NOT EXISTS dbgrains_members (
    cluster text, name text, version text NOT NULL, data bytea NOT NULL, PRIMARY KEY (cluster, name)
) WITH (fillfactor = 50, vacuum_truncate = false)"""
}
"""Free space keeps updates on their page. Truncation would lock the table."""

CLUSTER_TABLES: Final = {
    "dbgrains_clusters": """
CREATE TABLE IF NOT EXISTS dbgrains_clusters (
    cluster text, id text NOT NULL, coordinator text NOT NULL, epoch bigint NOT NULL, seen timestamptz NOT NULL,
    PRIMARY KEY (cluster)
)"""
}

ALL_TABLES: Final = STATE_TABLES | INDEX_TABLES | REMINDER_TABLES | TOPIC_TABLES | MEMBER_TABLES | CLUSTER_TABLES
"""What the guard protects, and `dbgrains schema` prints."""
