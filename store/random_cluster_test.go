package store

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/store/orphaned"
	"countersign.io/countersign/store/txn"
)

// This file generates the commands about the cluster itself, and those that hold other commands.

// setEarlierLevel never raises the level, which is left to the test.
func (l *randomLog) setEarlierLevel() any { return setLevelData{l.model.level - l.rnd.Uint32N(2)} }

func (l *randomLog) sweep() any {
	if l.oneIn(4) {
		l.clock = l.within(9 * time.Hour)
	}
	return sweepData{Limit: 1 + l.rnd.IntN(5)}
}

func (l *randomLog) member() any {
	m := identity.Member{ID: fmt.Sprint("m-", l.rnd.IntN(3)), Address: l.id("host") + ":1"}
	if l.oneIn(8) {
		m.ID = ""
	}
	if l.uses(level3) || l.uses(level5) {
		m.Key = []byte(l.few("key"))
	}
	return m
}

func (l *randomLog) recordAuditHead() any {
	m := storedWith(l, &memberTable, func(m *identity.Member) bool { return len(m.Key) > 0 })
	logs := values(must[[]*anchor.Log](l.t)(auditLogTable.all(l.model.state)))
	last := anchor.Current(logs, m.ID, anchor.KeyName(m.Key)).Last()
	return auditHeadData{
		Member: m.ID, Key: anchor.KeyName(m.Key), After: last.Hash, Lost: last.Seq > 0 && l.yes(),
		Head: anchor.Head{Seq: last.Seq + l.rnd.Uint64N(9), Hash: hex.EncodeToString(hashOf(l.id("h"))), Time: l.clock},
	}
}

func (l *randomLog) acknowledgeAuditLoss() any {
	lost := storedWith(l, &auditLogTable, func(log *anchor.Log) bool { return log.Alarms() })
	return auditLossData{Log: lost.Number, By: "local", Reason: l.few("reason")}
}

func (l *randomLog) beginEpoch() any {
	b := epoch.Break{Cause: oneOf(l, epoch.First, epoch.Restart, epoch.Recovery)}
	if b.Cause == epoch.First || l.yes() {
		b.At = l.clock
	}
	return b
}

// reportLoss mostly reports a position just beyond the end of an epoch.
func (l *randomLog) reportLoss() any {
	seen := oneOf(l, stored(l, &epochsTable).Epochs...).Previous
	seen.Revision += l.rnd.Uint64N(9)
	return epoch.Loss{Agent: l.agentID(), Seen: seen, At: l.clock}
}

// step returns a command of the kinds that apply writes, with a condition and sometimes with an orphaned record.
func (l *randomLog) step() step {
	typ := l.weighted([]string{
		createEntry, updateEntry, deleteEntry, createIntention, deleteIntention, setSecretPolicy, putKubeCluster,
		putFederation, putProvider, putRoleBinding, putScope, createACMEAccount,
	})
	d := conditionalData{Type: typ, Data: must[[]byte](l.t)(json.Marshal(generators()[typ].data(l)))}

	e := stored(l, &entryTable)
	if l.yes() {
		d.If = []txn.Record{{Kind: txn.Entry, Key: e.ID, Revision: e.Revision + l.rnd.Uint64N(5)/4}}
	}
	if l.uses(level6) {
		d.Strands = []orphaned.Note{{Record: entryTable.strandedAs + e.ID, Scopes: []string{l.few("scope")}}}
	}
	return step{d, l.clock}
}

func (l *randomLog) conditional() any { return l.step().conditionalData }

// transaction continues the transaction that is staged, if there is one, or else stands alone.
func (l *randomLog) transaction() any {
	d := transactionData[step]{ID: l.few("txn"), Steps: []step{l.step()}, Since: l.index - l.rnd.Uint64N(l.index/20+1)}
	if l.yes() {
		d.Steps = append(d.Steps, l.step())
	}
	for _, part := range must[[]*transactionRecord](l.t)(transactionTable.all(l.model.state)) {
		if id, _, staged := strings.Cut(part.Key, "/"); staged {
			d.ID, d.Staged = id, d.Staged+1
		}
	}
	return d
}

func (l *randomLog) stageTransaction() any {
	d := l.transaction().(transactionData[step])
	d.Since = 0
	if l.oneIn(3) { // another transaction overtakes it
		d.ID, d.Staged = l.few("txn"), l.rnd.IntN(2)
	}
	return d
}
