// Package audit holds the services that read the members' audit logs. Package anchors records each log's head in the
// replicated state, package logsearch searches all logs, and package export streams logs and backups to admins. The log
// itself is in the top-level directory audit, and package rpc writes the record of each call.
package audit
