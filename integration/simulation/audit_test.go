package simulation

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"iter"
	"maps"
	"math/big"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/server/member/datadir"
)

// ledger compares what was handed out with the audit logs on all disks that the members have had.
type ledger struct {
	handedOut map[string]bool
	roots     map[string]bool // all that anybody has seen
	logs      []auditLog
	// copied has the members whose disk was rolled back or cloned. An alarm about their logs is true.
	copied map[string]bool
}

type auditLog struct {
	dir, member string
	forked      bool // the member has continued an earlier copy of it
}

func newLedger() ledger {
	return ledger{handedOut: map[string]bool{}, roots: map[string]bool{}, copied: map[string]bool{}}
}

// fork follows a member's return to an earlier copy of its disk.
func (l *ledger) fork(h *host) {
	for i := range l.logs {
		l.logs[i].forked = l.logs[i].forked || l.logs[i].member == h.name
	}
}

func certificateIssued(serial *big.Int) string { return "the certificate " + serial.Text(16) }

func tokenIssued(id string, expires time.Time) string {
	return fmt.Sprintf("the JWT-SVID of %s that expires at %d", id, expires.Unix())
}

func secretRead(name string, version any) string {
	return fmt.Sprintf("version %v of %s", version, name)
}

func loginMade(user string) string { return "the database login " + user }

func (l *ledger) handOut(what string) { l.handedOut[what] = true }

func (l *ledger) addRoots(roots [][]byte) {
	for _, root := range roots {
		l.roots[string(root)] = true
	}
}

// collectAudit keeps the audit log of a member that is down, and that will not use its folder again.
func (w *world) collectAudit(h *host) {
	dir := filepath.Join(h.dataDir(), "audit")
	if _, err := os.Stat(dir); err != nil || h.cluster != w.home {
		return
	}
	w.ledger.logs = append(w.ledger.logs, auditLog{dir: dir, member: h.name})
	d, err := datadir.At(h.config())
	w.must(err)
	known, err := d.LoadKnown(func(string, ...any) {})
	w.must(err)
	for _, a := range known.Authorities {
		if a.Cert != nil {
			w.ledger.addRoots([][]byte{a.Cert})
		}
	}
}

func (h *host) readAnchors() (*anchor.Set, error) {
	res, err := adminv1.NewAnchorsClient(h).GetAnchors(background, &adminv1.Empty{})
	if err != nil {
		return nil, err
	}
	return anchor.Parse([]byte(res.Json))
}

// acknowledgeLoss ends an alarm if there is one. checkAudit still sees the loss.
func acknowledgeLoss(a *admin) {
	set, err := a.at.readAnchors()
	if err != nil {
		return
	}
	if i := slices.IndexFunc(set.Logs, func(l anchor.Log) bool { return l.Alarms() }); i >= 0 {
		a.change(&adminv1.AcknowledgeLossRequest{Log: set.Logs[i].Number, Reason: "its disk was rolled back"}, nil)
	}
}

// checkAlarms requires that no untouched log has raised one, and that check reports the others. The set is nil until
// the cluster has recovered from going back.
func (w *world) checkAlarms() (set *anchor.Set) {
	if w.level == 0 {
		return nil
	}
	w.awaitRecovery(func() (err error) {
		set, err = w.home.intact().readAnchors()
		return err
	})
	for _, l := range set.Logs {
		if l.Loss != nil && !w.ledger.copied[l.Member] {
			w.check(audited, fmt.Errorf("a false alarm about %s: %s", l.Member, l.DescribeLoss()))
		}
		if l.Alarms() {
			w.seen["alarms about audit logs"]++
			w.check(reported, w.home.checkReports("audit: member "+l.Member))
		}
	}
	return set
}

// checkAudit ends the members, verifies their logs, and looks for a record of all that was handed out.
func (w *world) checkAudit() {
	anchors, heads, predecessors := w.checkAlarms(), map[string]bool{}, len(w.ledger.logs)
	for _, l := range cmp.Or(anchors, &anchor.Set{}).Logs {
		for _, h := range l.Heads {
			heads[h.Hash] = true
		}
	}
	w.trouble.begin().outage = true
	for _, h := range w.home.members {
		h.crash(true)
		w.collectAudit(h)
	}
	var roots [][]byte
	for root := range w.ledger.roots {
		roots = append(roots, []byte(root))
	}
	pool, missing := w.pool(roots), maps.Clone(w.ledger.handedOut)
	for i, log := range w.ledger.logs {
		hasHead := false
		for line := range w.linesOf(log.dir) {
			if r, err := audit.Parse(line); err == nil {
				delete(missing, handedOutBy(&r.Event))
			}
			hasHead = hasHead || heads[fmt.Sprintf("%x", sha256.Sum256(line))]
		}
		// A predecessor's log of which the cluster has no head cannot be told from a forgery of the present one.
		rules := audit.VerifyConfig{Roots: pool, TrustDomain: w.home.td, Whole: true}
		if anchors != nil && !log.forked && !w.ledger.copied[log.member] && (i >= predecessors || hasHead) {
			w.seen["logs compared with their heads"]++
			rules.Anchors = &anchor.Rules{Set: anchors}
			if w.rewound.IsZero() {
				rules.Roots = w.pool(anchors.Roots) // the cluster has kept them all
			}
		}
		report, err := audit.VerifyDir(log.dir, rules)
		if !hasHead && anchors != nil && len(anchors.Compromised) > 0 {
			// A new member may have signed only with a key that is compromised now, so that this finding is true.
			report.Faults = slices.DeleteFunc(report.Faults, func(f audit.Fault) bool {
				return strings.HasPrefix(f.Detail, "these records cannot be verified, because all checkpoints")
			})
		}
		if err == nil && len(report.Faults) > 0 {
			err = fmt.Errorf("%s: %v", log.dir, report.Faults[0])
		}
		w.check(audited, err)
	}
	if len(missing) > 0 {
		w.check(audited, fmt.Errorf("no record of %s, among %d", slices.Min(slices.Collect(maps.Keys(missing))),
			len(missing)))
	}
	w.seen["found in audit logs"] = len(w.ledger.handedOut)
}

func (w *world) linesOf(dir string) iter.Seq[[]byte] {
	files, err := filepath.Glob(filepath.Join(dir, "*.jsonl"))
	w.must(err)
	var all []byte
	for _, file := range files {
		data, err := os.ReadFile(file)
		w.must(err)
		all = append(append(all, data...), '\n')
	}
	return bytes.SplitSeq(all, []byte("\n"))
}

func handedOutBy(e *audit.Event) string {
	serial, ok := new(big.Int).SetString(e.Serial, 16)
	switch {
	case e.Outcome != audit.OK:
	case ok:
		return certificateIssued(serial)
	case e.Action == audit.IssueJWT || e.Action == audit.MintJWT:
		return tokenIssued(e.Subjects[0], e.NotAfter)
	case e.Action == audit.ReadSecret && e.Subjects[0] == databaseSecret:
		return loginMade(e.Details.Get("username"))
	case e.Action == audit.ReadSecret:
		return secretRead(e.Subjects[0], e.Details.Get("version"))
	}
	return ""
}
