package state

import (
	"encoding/json"
	"path/filepath"
	"time"

	"countersign.io/countersign/identity/epoch"
)

// PositionEvery is the least time between two writes for revisions that responses merely name. In a busy cluster each
// has a new one. A crash in between leaves an older position, after which no change was pushed to this agent.
const PositionEvery = time.Minute

// positionFile is the stored form of the position. It is a file of its own, because the others allow no new field.
type positionFile struct {
	Version int `json:"version"`
	epoch.Position
}

func (d *Dir) positionPath() string { return filepath.Join(d.path, "position.json") }

// Position returns the newest position that the agent has seen, or zero.
func (s *Store) Position() epoch.Position {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.position
}

// SawPush is SawPosition for a message that tells the agent of a change. Its position is written at once.
func (s *Store) SawPush(p epoch.Position) {
	s.SawPosition(p)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.pushed.Before(p) {
		s.pushed = p
		s.wake.Notify()
	}
}

// SawPosition takes the sequence and the revision of one message, and schedules a write if they are the newest.
func (s *Store) SawPosition(p epoch.Position) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p.Sequence == 0 || !s.position.Before(p) {
		return
	}
	if p.Sequence != s.position.Sequence || !s.positionWaits {
		s.wake.Notify()
	}
	s.position = p
}

// ForgetPosition is for a cluster that was made anew.
func (s *Store) ForgetPosition() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.position, s.pushed = epoch.Position{}, epoch.Position{}
	s.wake.Notify()
}

// savePosition leaves a failure to the next pass. No identity depends on the file, and an older position is still true.
func (s *Store) savePosition() {
	s.mu.Lock()
	p, waits := s.position, s.positionWaits && !s.savedPosition.Before(s.pushed)
	s.mu.Unlock()
	if p == s.savedPosition || (waits && p.Sequence == s.savedPosition.Sequence) {
		return
	}
	data, err := json.Marshal(positionFile{stateVersion, p})
	if err == nil && s.cfg.Dir.Write(s.cfg.Dir.positionPath(), data, 0o600) == nil {
		s.savedPosition = p
		s.pausePosition(time.After(PositionEvery))
	}
}

// pausePosition holds back writes of the revision until end. A nil end lifts that.
func (s *Store) pausePosition(end <-chan time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.positionWaits, s.positionDue = end != nil, end
}

// restorePosition takes the sequence of the saved bundle. A file with another sequence is out of date.
func (s *Store) restorePosition(sequence uint64) {
	var f positionFile
	data, err := readState(s.cfg.Dir.positionPath(), maxStateFile)
	if data != nil {
		err = decode(data, &f)
	}
	if err != nil {
		s.ignoreFile(s.cfg.Dir.positionPath(), err)
	}
	if err != nil || f.Sequence != sequence {
		f.Position = epoch.Position{Sequence: sequence}
	}
	s.savedPosition = f.Position
	s.SawPosition(f.Position)
}
