package state

import (
	"encoding/json"
	"path/filepath"

	"countersign.io/countersign/internal/epoch"
)

// positionFile is a file of its own, because 0.4.0 refuses a new field in the others.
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

// SawPosition takes the sequence and the revision of one message, and schedules a write if they are the newest.
func (s *Store) SawPosition(p epoch.Position) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p.Sequence != 0 && s.position.Before(p) {
		s.position = p
		s.wake.Notify()
	}
}

// ForgetPosition is for a cluster that was made anew.
func (s *Store) ForgetPosition() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.position = epoch.Position{}
	s.wake.Notify()
}

// savePosition leaves a failure to the next pass. No identity depends on the file, and an older position is still true.
func (s *Store) savePosition() {
	p := s.Position()
	if p == s.savedPosition {
		return
	}
	data, err := json.Marshal(positionFile{stateVersion, p})
	if err == nil && s.cfg.Dir.Write(s.cfg.Dir.positionPath(), data, 0o600) == nil {
		s.savedPosition = p
	}
}

// restorePosition takes the sequence of the saved bundle. A file with another one is from before a run of 0.4.0.
func (s *Store) restorePosition(sequence uint64) {
	var f positionFile
	data, err := readState(s.cfg.Dir.positionPath(), maxStateFile)
	if data != nil {
		err = decode(data, &f, func(f *positionFile) int { return f.Version })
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
