// Package anchors records the head of this member's audit log in the replicated state, reports logs that have lost a
// recorded head, and exports heads and roots for audit verify. docs/dev/AUDIT.md has the design.
package anchors

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State       State
	Files       Files
	ReadBarrier func(context.Context) error
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	// RecordAuditHead must refuse the head unless after is the last one of that member.
	RecordAuditHead(ctx context.Context, member, key string, after, head anchor.Head, lost bool) error
	AcknowledgeAuditLoss(ctx context.Context, log uint64, by, reason string) (anchor.Log, error)
}

// Files is this member's audit log. *audit.Log implements it.
type Files interface {
	// Head must return only a record that no crash can take back.
	Head() (_ anchor.Head, changed <-chan struct{})
	Holds(context.Context, anchor.Head) (bool, error)
}

// Service serves the admins' Anchors API.
type Service struct {
	adminv1.UnsafeAnchorsServer
	cfg Config
}

// New starts nothing.
func New(cfg Config) *Service { return &Service{cfg: cfg} }

// GetAnchors exports all roots and heads.
func (s *Service) GetAnchors(context.Context, *adminv1.Empty) (*adminv1.AnchorSet, error) {
	set := anchor.Set{
		Version: anchor.Version, TrustDomain: s.cfg.TrustDomain.Name(), Member: s.cfg.MemberID, Time: s.cfg.Now().UTC(),
		Roots: append([][]byte{}, s.cfg.State.Bundle().X509...),
		// This member's own list outlasts a restore.
		Compromised: append([][]byte{}, s.cfg.Compromised.Hashes()...),
	}
	history, err := s.cfg.State.RootHistory()
	if err != nil {
		return nil, fmt.Errorf("reading the roots: %w", err)
	}
	for _, c := range history {
		cert, err := x509.ParseCertificate(c.DER)
		if err != nil {
			continue // Go 1.27 rejects some roots that earlier releases stored, so no signature verifies under them
		}
		if c.Root {
			set.Roots = append(set.Roots, c.DER)
		}
		if c.Compromised {
			set.Compromised = append(set.Compromised, distrust.Hash(cert.RawSubjectPublicKeyInfo))
		}
	}
	set.Roots, set.Compromised = distinct(set.Roots), distinct(set.Compromised)
	logs, err := s.cfg.State.AuditLogs()
	if err != nil {
		return nil, fmt.Errorf("cannot read the saved hashes of the audit logs: %w", err)
	}
	// A log that has ended without a head confirms nothing, and audit verify would take it for a present member's.
	logs = slices.DeleteFunc(logs, func(l anchor.Log) bool { return len(l.Heads) == 0 })
	set.Logs = append([]anchor.Log{}, logs...)
	for _, m := range s.cfg.State.Members() {
		if key := anchor.KeyName(m.Key); anchor.Current(logs, m.ID, key) == nil {
			set.Logs = append(set.Logs, anchor.Log{Member: m.ID, Key: key, Heads: []anchor.Head{}})
		}
	}
	raw, err := json.Marshal(set)
	return &adminv1.AnchorSet{Json: string(raw)}, err
}

func distinct(all [][]byte) [][]byte {
	slices.SortFunc(all, bytes.Compare)
	return slices.CompactFunc(all, bytes.Equal)
}

// AcknowledgeLoss ends one alarm. The lost heads, the admin and the reason stay on record.
func (s *Service) AcknowledgeLoss(ctx context.Context, req *adminv1.AcknowledgeLossRequest) (*adminv1.Loss, error) {
	l, err := s.cfg.State.AcknowledgeAuditLoss(ctx, req.Log, rpc.CallOf(ctx).Name(), strings.TrimSpace(req.Reason))
	if err != nil {
		return nil, err
	}
	rpc.About(ctx, l.Member, audit.Detail{Key: "lost_record", Value: strconv.FormatUint(l.Last().Seq, 10)},
		audit.Detail{Key: "lost_hash", Value: l.Last().Hash})
	return &adminv1.Loss{
		Log: l.Number, Member: l.Member, Record: l.Last().Seq, AcknowledgedBy: l.Loss.AcknowledgedBy,
		Reason: l.Loss.Reason,
	}, nil
}

// Examine reports the losses that members have recorded, and compares this member's files now.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	const todo = "keep a copy of the member's audit directory, and find out who had access to its disk. A log " +
		"collector may have the lost records (docs/admin/audit.md#when-a-log-has-lost-records)"
	own := place.Member(s.cfg.MemberID)
	logs, err := s.cfg.State.AuditLogs()
	if err != nil {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  own,
			Problem:  "cannot read the recorded heads (latest positions) of the audit logs: " + checks.Reason(err),
			Remedy:   "check the member's disk",
		})
		return
	}
	for _, l := range logs {
		if l.Alarms() {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Member(l.Member),
				Problem:  l.DescribeLoss(),
				Remedy:   todo + ". Then clear this alarm: `" + l.AcknowledgeCommand() + " --reason TEXT`",
			})
		}
	}
	last := anchor.Current(logs, s.cfg.MemberID, anchor.KeyName(s.cfg.Key)).Last()
	if last.Seq == 0 {
		return
	}
	if head, _ := s.cfg.Files.Head(); head.Seq == 0 { // it keeps no files now
		return
	}
	if held, err := s.cfg.Files.Holds(ctx, last); err != nil {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  own,
			Problem:  "cannot check the member's audit log for lost records: " + checks.Reason(err),
			Remedy:   "on that member, run: `countersign audit verify`",
		})
	} else if !held {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  own,
			Problem: fmt.Sprintf("record %d is missing from the member's audit log, although the cluster knows that "+
				"it was written. The log was truncated, replaced or restored from an earlier copy", last.Seq),
			Remedy: todo,
		})
	}
}
