// Package export streams backups and the audit log to admins. Package rpc has authorized each call before its handler
// runs.
package export

import (
	"context"
	"io"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State   state.Reader
	Audit   Audit
	Cluster peers.Asked
	// Backup writes a backup of the current state, and must return when ctx ends; nil: this member makes none.
	Backup func(ctx context.Context, w io.Writer) error `part:"optional"`
	// Logs gives the other names of people.
	Logs *logsearch.Logs
}

// Audit reads the audit log. *audit.Log implements it.
type Audit interface {
	// Query calls f with the selected lines, in order.
	Query(ctx context.Context, q audit.Query, f func(line []byte) error) error
}

// Service serves SaveBackup and QueryAudit of the Admin API, the admins' Audit API and the members' AuditLog API.
type Service struct {
	cfg         Config
	stopping    chan struct{} // closed by Stop
	backups     chan struct{} // one element for each running backup
	backupStall time.Duration
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{
		cfg: cfg, stopping: make(chan struct{}), backups: make(chan struct{}, MaxBackups),
		backupStall: backupStall,
	}
}

// Stop ends the streams that follow the audit log. Call it once.
func (s *Service) Stop() { close(s.stopping) }
