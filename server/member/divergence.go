package member

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task/idle"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/store"
)

// Package raft detects a diverged state, saves a copy and rebuilds. This file adds what needs the rest of the member:
// the keys that open the copy, and the report of what differs. See docs/dev/DIVERGENCE.md.

const (
	divergedDir = "diverged" // in the data folder
	reportFile  = "report.json"
)

// divergenceReport is the reportFile of a saved copy.
type divergenceReport struct {
	Version int `json:"version"`
	store.Comparison
	Error string `json:"error,omitempty"` // why the copy could not be compared
}

// summary describes the report in one line, and says whether something that matters for security may be lost.
func (r *divergenceReport) summary() (text string, urgent bool) {
	if r.Error != "" {
		return "not compared: " + r.Error, true
	}
	lost := map[string]int{}
	for _, d := range r.Differences {
		if d.Lost != "" {
			lost[d.Lost]++
		}
	}
	text = fmt.Sprintf("differing records: %d", len(r.Differences))
	for _, what := range slices.Sorted(maps.Keys(lost)) {
		fate := "lost"
		if what == "secret" {
			fate = "lost or since destroyed"
		}
		text += fmt.Sprintf(", %s %ss: %d", fate, what, lost[what])
	}
	return text, len(lost) > 0
}

// readReport puts any failure into the report's Error.
func readReport(dir string) *divergenceReport {
	r := new(divergenceReport)
	raw, err := os.ReadFile(filepath.Join(dir, reportFile))
	if err == nil {
		err = durable.DecodeJSON(raw, r, 1, durable.OrOlder)
	}
	if err != nil {
		r.Error = err.Error()
	}
	return r
}

// completeCopy adds the keyring to a copy, because the rebuilt member drops data keys that the cluster does not know.
// It also adds a backup, with which an operator can run the copy as a separate cluster.
func (m *member) completeCopy(ctx context.Context, dir string) error {
	keyring, err := os.ReadFile(m.data.File("keyring"))
	if err != nil {
		return err
	}
	if err := durable.WriteFile(filepath.Join(dir, "keyring"), keyring, 0o600); err != nil {
		return err
	}
	ctx, cancel := idle.WithTimeout(ctx, 5*time.Minute, context.DeadlineExceeded)
	defer cancel()
	f, err := os.OpenFile(filepath.Join(dir, "backup"), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = m.encodeBackup(ctx, idle.Writer(ctx, f), false, m.openBackupKey)
	return errors.Join(err, f.Sync(), f.Close())
}

// afterRebuild runs when the state is complete again, and before the member decides anything. It is repeated after an
// error or a crash.
func (m *member) afterRebuild(ctx context.Context) error {
	if m.serving.Load() == nil { // m.node is set before serving
		return m.starting()
	}
	// 1. Replace the trust of the discarded history, in memory and on disk.
	m.store.ForgetKnown()
	m.savingKnown.Lock()
	m.savedRevision = 0 // the two histories may have the same revision
	m.savingKnown.Unlock()
	if err := m.saveKnown(); err != nil {
		return err
	}
	// 2. Report what only the copy has.
	copies, err := raft.SavedCopies(m.data.File(divergedDir))
	if err != nil {
		return err
	}
	sequence := m.store.Bundle().Sequence
	for _, dir := range copies {
		if _, err := os.Stat(filepath.Join(dir, reportFile)); err != nil {
			if err := m.reportCopy(dir); err != nil {
				return err
			}
		}
		sequence = max(sequence, readReport(dir).CopySequence)
	}
	if err := m.loadSavedCopies(); err != nil {
		return err
	}
	// 3. Agents and proxies that followed this member refuse lower revisions, unless the sequence shows a new history.
	// A cluster that is too old for epochs refuses this until the server has raised its level.
	w := m.store.Writer(m.node)
	return w.BeginEpoch(ctx, epoch.Break{Cause: epoch.Rebuild, At: m.hooks.now(), Sequence: sequence})
}

// reportCopy compares a copy with the state. An unreadable copy is reported as such, and does not keep the member out.
func (m *member) reportCopy(dir string) error {
	r := divergenceReport{Version: 1}
	f, err := os.Open(filepath.Join(dir, raft.SavedState))
	if err == nil {
		defer f.Close()
		r.Comparison, err = m.store.Compare(f)
	}
	if err != nil {
		r.Error = err.Error()
	}
	raw, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	summary, _ := r.summary()
	m.log.Error("this member's diverged state was replaced with the cluster's state; review the report for lost "+
		"changes",
		"report", filepath.Join(dir, reportFile), "summary", summary)
	for _, d := range r.Differences[:min(len(r.Differences), 100)] { // a container may have no tool to read the file
		m.log.Warn("a record on this member differed from the cluster's",
			"table", d.Table, "name", d.Name, "in", d.In, "newer", d.Newer, "lost", d.Lost)
	}
	e := audit.Event{
		Action: "state.rebuild", Outcome: audit.OK, Who: audit.Who{Kind: "self"}, Subjects: []string{dir},
		Reason: summary, Revision: r.ClusterIndex,
	}
	if id, err := identity.MemberID(m.td, m.c.Name); err == nil {
		e.Who.ID = id.String()
	}
	m.audit.Note("", e)
	return durable.WriteFile(filepath.Join(dir, reportFile), append(raw, '\n'), 0o600)
}

func (m *member) loadSavedCopies() error {
	dirs, err := raft.SavedCopies(m.data.File(divergedDir))
	if err != nil {
		return fmt.Errorf("cannot list the saved copies of this member's diverged data: %w",
			err)
	}
	copies := make([]peers.SavedCopy, len(dirs))
	for i, dir := range dirs {
		copies[i].Path = dir
		copies[i].Summary, copies[i].Urgent = readReport(dir).summary()
	}
	m.copies.Store(&copies)
	return nil
}

// savedCopies returns the copies that no operator has removed yet. Normally there are none, and it reads nothing.
func (m *member) savedCopies() []peers.SavedCopy {
	return slices.DeleteFunc(slices.Clone(*m.copies.Load()), func(c peers.SavedCopy) bool {
		_, err := os.Stat(c.Path)
		return errors.Is(err, fs.ErrNotExist)
	})
}
