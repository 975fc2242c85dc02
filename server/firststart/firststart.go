// Package firststart holds the files that say whether a member without data may create a CA. A member cannot tell a new
// installation from a disk that is not mounted by its empty data directory alone.
//
// There are two files. A [Note] in the data directory grants or refuses the first start. A grant is kept there because
// the member must be able to spend it, and may be unable to write anywhere else. The file at [StartedPath] lies beside
// the settings, so that it outlasts the data directory.
package firststart

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/input"
)

// FileName is the name of the note in the data directory.
const FileName = "first-start.json"

// InitComment is a line of every member's settings that "countersign init" has written, in any release. Such settings
// need a grant to create a CA. It is a comment because earlier releases refuse a setting that they do not know, and
// because their files have this line already. It must never be reworded.
const InitComment = "# Neither of these can change once the member has data."

// ForcedFor is how long the state [Forced] lasts. It expires because it may have been written below a mount point, and
// would then reappear whenever the volume is not mounted.
const ForcedFor = time.Hour

const maxNoteBytes = 64 << 10

// State is what a note says.
type State string

const (
	// Granted says that init has written new settings. Any sign of an earlier CA overrules it.
	Granted State = "granted"
	// Forced says that an admin wants a new CA despite the signs of an earlier one.
	Forced State = "forced"
	// Refused says that the member has seen a sign of an earlier CA. It stays when that sign is out of reach.
	Refused State = "refused"
)

// Note is the content of the file [FileName].
type Note struct {
	Version int       `json:"version"`
	State   State     `json:"state"`
	At      time.Time `json:"at"`
	Sign    string    `json:"sign,omitempty"` // with Refused, what the member has seen
}

// IsForced reports whether the note allows a new CA at this time, whatever the signs.
func (n Note) IsForced(now time.Time) bool {
	return n.State == Forced && now.Sub(n.At).Abs() < ForcedFor
}

// Read returns the note in a data directory. Without one, it returns the zero Note.
func Read(dataDir string) (Note, error) {
	path := filepath.Join(dataDir, FileName)
	raw, err := input.ReadFile(path, maxNoteBytes)
	if errors.Is(err, fs.ErrNotExist) {
		return Note{}, nil
	}
	if err != nil {
		return Note{}, err
	}

	var n Note
	if err := json.Unmarshal(raw, &n); err != nil {
		return Note{}, fmt.Errorf("%s is damaged: %w", path, err)
	}
	known := n.State == Granted || n.State == Forced || n.State == Refused
	if n.Version != 1 || !known {
		return Note{}, fmt.Errorf("%s is damaged, or was written by a newer release", path)
	}
	return n, nil
}

// Write replaces the note in a data directory. Everybody may read the file, because root writes it for the member.
func Write(dataDir string, n Note) error {
	n.Version, n.At = 1, n.At.UTC().Truncate(time.Second)
	raw, err := json.Marshal(n)
	if err != nil {
		return fmt.Errorf("encoding %s: %w", FileName, err)
	}
	return durable.WriteFile(filepath.Join(dataDir, FileName), append(raw, '\n'), 0o644)
}

// Spend removes the note from a data directory, if there is one.
func Spend(dataDir string) error {
	err := os.Remove(filepath.Join(dataDir, FileName))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("removing the note about the first start: %w", err)
	}
	return durable.SyncDir(dataDir)
}

// StartedPath returns the file whose presence says that a member has run with the settings in configPath. The packaged
// unit has this name too.
func StartedPath(configPath string) string { return configPath + ".started" }
