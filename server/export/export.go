// Package export streams backups and the audit log to admins. Package rpc has authorized each call before its handler
// runs.
//
// This package is kept working, but is not meant for new programs.
package export

import (
	"context"
	"io"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/internal/logsearch"
	"countersign.io/countersign/server/internal/nodenames"
	"countersign.io/countersign/server/peers"
	"countersign.io/countersign/server/rpc"
)

// Config is what a Service needs. Only Backup and Agents are optional.
type Config struct {
	peers.Self
	Audit   Audit
	Cluster peers.Asked
	// CurrentMember must refuse a caller that is not on the member list as the leader confirms it.
	CurrentMember func(context.Context, rpc.Caller) (string, error)
	// Backup writes a backup of the current state, and must return when ctx ends; nil: this member makes none.
	Backup func(ctx context.Context, w io.Writer) error
	// Agents gives the names of the nodes in audit records.
	Agents nodenames.State
	// Logs gives the other names of people. It may be nil.
	Logs *logsearch.Logs
}

// Audit reads the audit log. *audit.Log implements it.
type Audit interface {
	// Query calls f with the selected lines, in order.
	Query(ctx context.Context, q audit.Query, f func(line []byte) error) error
}

// Service serves SaveBackup and QueryAudit of the Admin API, the admins' Audit API and the members' AuditLog API.
type Service struct {
	cfg         needs
	stopping    chan struct{} // closed by Stop
	backups     chan struct{} // one element for each running backup
	backupStall time.Duration
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{
		cfg: resolve(cfg), stopping: make(chan struct{}), backups: make(chan struct{}, MaxBackups),
		backupStall: backupStall,
	}
}

// Stop ends the streams that follow the audit log. Call it once.
func (s *Service) Stop() { close(s.stopping) }
