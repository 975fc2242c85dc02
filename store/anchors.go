package store

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
)

// The tables of this file are not kept in memory, and no watcher hears of them: they decide nothing.

// pastRootTable holds the certificates of the authorities that have left the state.
var pastRootTable = table[anchor.Certificate]{
	tableInfo: tableInfo{kind: kindPastRoot, bucket: "past_roots", level: level5},
	key: func(r *anchor.Certificate) string {
		sum := sha256.Sum256(r.DER)
		return hex.EncodeToString(sum[:])
	},
	sample: `{"der":"AQID","root":true,"compromised":true}`,
}

var auditLogTable = table[anchor.Log]{
	tableInfo: tableInfo{kind: kindAuditLog, bucket: "audit_logs", level: level5},
	key:       func(r *anchor.Log) string { return auditLogKey(r.Number) },
	sample: `{"number":1,"member":"m","key":"0a","loss":{"found_at":"2027-01-31T12:00:00Z"},"heads":[{"seq":7,` +
		`"hash":"0000000000000000000000000000000000000000000000000000000000000000","time":"2027-01-31T11:00:00Z"}]}`,
	check: (*anchor.Log).Check,
	needs: func(r *anchor.Log) uint32 {
		if !r.EndedAt.IsZero() {
			return level10
		}
		return level5
	},
}

func auditLogKey(number uint64) string { return fmt.Sprintf("%020d", number) }

const (
	// maxAuditLogs bounds the table. Beyond it, the oldest log is forgotten that neither goes on nor alarms.
	maxAuditLogs = 128
	// maxLossText bounds an admin's name and reason, in bytes.
	maxLossText = 2048
)

// keepPastRoots stores the certificates of the authorities that a command has removed. A root that was only prepared
// has signed nothing, so it gets neither flag. It is kept because it was in the bundle, and may have been copied.
func (a *applier) keepPastRoots(before, after *trust) error {
	if a.level < level5 {
		return nil
	}
	for _, r := range before.authorities {
		if _, err := after.authority(r.Kind, r.ID); err == nil {
			continue
		}
		past := anchor.CertificatesOf(r)
		isOwnRoot := r.Kind == identity.AuthorityX509 && len(r.Cert) > 0 && len(r.Roots) == 0
		if isOwnRoot && r.State == identity.AuthorityPrepared && a.level >= level11 {
			past = append(past, anchor.Certificate{DER: r.Cert})
		}
		for _, c := range past {
			old, err := pastRootTable.get(a.state, pastRootTable.key(&c))
			if err != nil {
				return err
			}
			if old != nil {
				c.Root, c.Compromised = c.Root || old.Root, c.Compromised || old.Compromised
			}
			if err := pastRootTable.put(a, &c); err != nil {
				return err
			}
		}
	}
	return nil
}

// RootHistory returns the certificates of all present and past authorities. Some may be there twice.
func (s *Store) RootHistory() (all []anchor.Certificate, err error) {
	err = s.db.View(func(tx *bbolt.Tx) error {
		if err := pastRootTable.each(state{tx}, func(c *anchor.Certificate) { all = append(all, *c) }); err != nil {
			return err
		}
		return authorityTable.each(state{tx}, func(r *identity.Authority) {
			all = append(all, anchor.CertificatesOf(r)...)
		})
	})
	return all, err
}

// AuditLogs returns the heads of the members' audit logs, in the order of the logs' numbers.
func (s *Store) AuditLogs() (all []anchor.Log, err error) {
	err = s.db.View(func(tx *bbolt.Tx) error {
		return auditLogTable.each(state{tx}, func(l *anchor.Log) { all = append(all, *l) })
	})
	return all, err
}

type auditHeadData struct {
	Member string      `json:"member"`
	Key    string      `json:"key"`
	After  string      `json:"after,omitempty"` // the hash of the head that the member looked for in its files
	Lost   bool        `json:"lost,omitempty"`  // they lack it
	Head   anchor.Head `json:"head"`
}

// RecordAuditHead stores the head of a member's log. after must be the log's last head, and key the name of the
// member's registered key (ErrPrecondition). With lost, that log ends in an alarm, and the head begins another.
func (w *Writer) RecordAuditHead(ctx context.Context, member, key string, after, head anchor.Head, lost bool) error {
	return w.do(ctx, recordAuditHead, time.Time{}, auditHeadData{member, key, after.Hash, lost, head})
}

func (a *applier) recordAuditHead(d *auditHeadData) (any, error) {
	m, err := memberTable.get(a.state, d.Member)
	if err != nil {
		return nil, err
	}
	if m == nil || len(m.Key) == 0 || anchor.KeyName(m.Key) != d.Key {
		return nil, fmt.Errorf("%w: cannot save the audit log position of member %s, because it is not registered "+
			"with that key. Check whether the member was removed or replaced", identity.ErrPrecondition, d.Member)
	}
	all, err := auditLogTable.all(a.state)
	if err != nil {
		return nil, err
	}
	logs := values(all)
	current := anchor.Current(logs, d.Member, d.Key)
	if current.Last().Hash != d.After || d.Lost && current == nil {
		return nil, fmt.Errorf("%w: member %s cannot save the latest hash of its audit log, because another request "+
			"saved a hash at the same time. It is retried automatically", identity.ErrPrecondition, d.Member)
	}
	d.Head.Time = d.Head.Time.UTC()
	next, begins := current, current == nil || d.Lost
	if begins {
		next = nextAuditLog(logs, d.Member, d.Key)
	} else if d.Head.Seq <= current.Last().Seq {
		return nil, fmt.Errorf("%w: the latest audit log hash of member %s was not saved, because the cluster already "+
			"has the same or a newer one. No action is needed", identity.ErrPrecondition, d.Member)
	}
	next.Add(d.Head)
	next.EndedAt = time.Time{} // a member whose removal failed halfway is registered again, with the same key
	if err := next.Check(); err != nil {
		return nil, err
	}
	if err := storable(next); err != nil {
		return nil, err
	}
	if begins && len(logs) >= maxAuditLogs {
		if err := a.forgetAuditLog(logs); err != nil {
			return nil, err
		}
	}
	if d.Lost {
		current.Loss = &anchor.Loss{FoundAt: d.Head.Time}
		if err := auditLogTable.put(a, current); err != nil {
			return nil, err
		}
	}
	return nil, auditLogTable.put(a, next)
}

func nextAuditLog(logs []anchor.Log, member, key string) *anchor.Log {
	next := &anchor.Log{Number: 1, Member: member, Key: key}
	if len(logs) > 0 {
		next.Number = logs[len(logs)-1].Number + 1
	}
	return next
}

// endAuditLog notes that a member's log is no longer part of the cluster, so that searches can say what they lack.
func (a *applier) endAuditLog(m *identity.Member) error {
	if a.level < level10 || a.now.IsZero() {
		return nil
	}
	all, err := auditLogTable.all(a.state)
	if err != nil {
		return err
	}

	logs, key := values(all), anchor.KeyName(m.Key)
	ended := anchor.Current(logs, m.ID, key)
	if ended == nil {
		ended = nextAuditLog(logs, m.ID, key)
		if len(logs) >= maxAuditLogs {
			err = a.forgetAuditLog(logs)
		}
	}
	if errors.Is(err, identity.ErrExhausted) { // a table full of alarms must not prevent the removal of a member
		return nil
	}
	if err != nil {
		return err
	}
	ended.EndedAt = a.now
	return auditLogTable.put(a, ended)
}

func (a *applier) forgetAuditLog(logs []anchor.Log) error {
	for i, l := range logs {
		succeeded := slices.ContainsFunc(logs[i+1:], func(later anchor.Log) bool { return later.Member == l.Member })
		if !l.Alarms() && (succeeded || !memberTable.has(a.state, l.Member)) {
			return auditLogTable.delete(a, auditLogKey(l.Number))
		}
	}
	return fmt.Errorf("%w: the cluster cannot track more than %d audit logs, including lost ones. "+
		`To make room, acknowledge the lost logs that "countersign check" reports`, identity.ErrExhausted, len(logs))
}

type auditLossData struct {
	Log    uint64 `json:"log"`
	By     string `json:"by"`
	Reason string `json:"reason"`
}

// AcknowledgeAuditLoss ends the alarm of one log, and returns that log. Its heads stay.
func (w *Writer) AcknowledgeAuditLoss(ctx context.Context, log uint64, by, reason string) (anchor.Log, error) {
	return propose[anchor.Log](ctx, w, acknowledgeAuditLoss, time.Time{}, auditLossData{log, by, reason})
}

func (a *applier) acknowledgeAuditLoss(d *auditLossData) (any, error) {
	if d.By == "" || d.Reason == "" || max(len(d.By), len(d.Reason)) > maxLossText {
		return nil, fmt.Errorf("%w: to acknowledge the loss of audit records, give a reason that is 1 to %d bytes long",
			identity.ErrInvalid, maxLossText)
	}
	l, err := auditLogTable.get(a.state, auditLogKey(d.Log))
	switch {
	case err != nil:
		return nil, err
	case l == nil || l.Loss == nil:
		return nil, fmt.Errorf("%w: audit log %d is not recorded as lost. "+
			"To see the lost logs, run: `countersign check`", identity.ErrNotFound, d.Log)
	case !l.Alarms(): // the first acknowledgement stands
		return l, nil
	}
	l.Loss.AcknowledgedBy, l.Loss.Reason = d.By, d.Reason
	return l, auditLogTable.put(a, l)
}
