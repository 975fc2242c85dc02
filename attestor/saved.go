package attestor

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// saved carries the program cache across a restart of the agent. An upgrade may both replace executables and restart
// the agent.
type saved struct {
	Version  int            `json:"version"`
	Programs []savedProgram `json:"programs"`
}

const savedVersion = 1

type savedProgram struct {
	PID     int    `json:"pid"`
	Started uint64 `json:"started"` // clock ticks after boot
	Pod     string `json:"pod,omitempty"`
	Path    string `json:"path"`
	Alone   bool   `json:"alone"`
	SHA256  string `json:"sha256,omitempty"`
	Major   uint32 `json:"major"`
	Minor   uint32 `json:"minor"`
	Inode   uint64 `json:"inode"`
	Made    int64  `json:"made"` // seconds
	MadeNS  uint32 `json:"made_ns"`
}

// Programs serializes the programs of the live attested processes for Restore. The data is not secret, but anyone who
// can change it can give a process another path. Store it where only the agent writes, and discard it at a reboot.
func (a *Attestor) Programs() ([]byte, error) {
	out := saved{Version: savedVersion}
	for _, proc := range a.programs.cache.Keys() {
		k, ok := a.programs.cache.Peek(proc)
		if !ok {
			continue
		}
		if !proc.alive() {
			a.programs.cache.Remove(proc)
			continue
		}
		out.Programs = append(out.Programs, savedProgram{
			PID: proc.pid, Started: proc.started, Pod: k.pod, Path: k.path, Alone: k.alone, SHA256: k.sha256,
			Major: k.file.major, Minor: k.file.minor, Inode: k.file.inode, Made: k.file.made.Sec,
			MadeNS: k.file.made.Nsec,
		})
	}
	slices.SortFunc(out.Programs, func(a, b savedProgram) int { return cmp.Compare(a.PID, b.PID) })
	data, err := json.Marshal(out)
	if err != nil {
		return nil, fmt.Errorf("encoding the list of attested processes: %w", err)
	}
	return data, nil
}

// Restore loads data that Programs returned since the last boot. Entries of processes that have ended do no harm.
func (a *Attestor) Restore(data []byte) error {
	var in saved
	if err := durable.DecodeJSON(data, &in, savedVersion); err != nil {
		return fmt.Errorf("%w: cannot parse the saved list of attested processes: %v", identity.ErrInvalid, err)
	}
	for _, s := range in.Programs {
		a.programs.cache.Add(process{s.PID, s.Started},
			&program{pod: s.Pod, path: s.Path, alone: s.Alone, sha256: s.SHA256,
				file: uniqueFile{fileID{s.Major, s.Minor, s.Inode}, unix.StatxTimestamp{Sec: s.Made, Nsec: s.MadeNS}}})
	}
	return nil
}

func (proc process) alive() bool {
	p, err := openProcess(proc.pid)
	if err != nil {
		return false
	}
	defer p.Close()
	main, err := p.mainThread()
	return err == nil && main.process == proc
}
