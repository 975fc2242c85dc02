// Package firststart holds the grant that lets a member without data create a CA. A member cannot tell a new
// installation from a disk that is not mounted, so somebody must ask for the CA.
//
// The grant is a [Note] in the data directory, because the member must be able to spend it, and may be unable to write
// anywhere else.
package firststart

import (
	"cmp"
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

const (
	// Lifetime is how long a grant lasts. A grant may have been written below a mount point, or copied into an image
	// or a snapshot, and would otherwise reappear whenever the data is missing.
	Lifetime = time.Hour
	// maxClockStep is how far the clock may be set back between a grant and the start, as it is on a new machine.
	maxClockStep = 5 * time.Minute

	maxNoteBytes = 64 << 10
)

// State is what a note says.
type State string

const (
	// Granted is the grant that init writes together with new settings.
	Granted State = "granted"
	// Forced is the grant of "server allow-new-ca". It also holds if backup.dir is unreadable, or if files of an
	// earlier member are left.
	Forced State = "forced"
	// Refused says that a grant was cancelled or has expired. It stays when the cause is out of reach.
	Refused State = "refused"
)

// Note is the content of the file [FileName].
type Note struct {
	Version int       `json:"version"`
	State   State     `json:"state"`
	At      time.Time `json:"at"`
	Sign    string    `json:"sign,omitempty"`    // with Refused, the cause
	Expired bool      `json:"expired,omitempty"` // with Refused, that nothing has shown an earlier CA
}

// Objection completes "does not create a new CA, because". It is empty if the note is a valid grant.
func (n Note) Objection(now time.Time) string {
	at := n.At.UTC().Format(time.RFC3339)
	switch {
	case n.State == "":
		return "nobody has asked for one"
	case n.State == Refused:
		return cmp.Or(n.Sign, "its grant was cancelled")
	case now.Sub(n.At) >= Lifetime:
		return "the grant of " + at + " has expired after an hour"
	case n.At.Sub(now) > maxClockStep:
		return "the grant of " + at + " was dated in the future, so a clock was wrong"
	}
	return ""
}

// ShowsEarlierCA reports whether a sign of an earlier CA has cancelled the grant. Only "server allow-new-ca" replaces
// such a note.
func (n Note) ShowsEarlierCA() bool { return n.State == Refused && !n.Expired }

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
	if err := durable.DecodeJSON(raw, &n, 1); err != nil {
		return Note{}, fmt.Errorf("%s is damaged, or was written by a newer release: %w", path, err)
	}
	if n.State != Granted && n.State != Forced && n.State != Refused {
		return Note{}, fmt.Errorf("%s is damaged, or was written by a newer release", path)
	}
	return n, nil
}

// Write replaces the note in a data directory. Everybody may read the file, because root writes it for the member.
func Write(dataDir string, n Note) error {
	n.Version, n.At = 1, n.At.UTC().Truncate(time.Second)
	return durable.WriteJSONLine(filepath.Join(dataDir, FileName), n, 0o644)
}

// Cancel replaces the grant in a data directory, if there is one, with a sign of an earlier CA. Otherwise the member
// would create a CA at the first moment in which its peers or its backups are out of reach.
func Cancel(dataDir, sign string, now time.Time) error {
	note, _ := Read(dataDir) // a damaged note grants nothing
	if note.State == "" || note.ShowsEarlierCA() {
		return nil
	}
	return Write(dataDir, Note{State: Refused, At: now, Sign: sign})
}

// CancelForRestore keeps a start from creating a CA if a restore fails. Whoever tries a restore has had a CA, so this
// comes before the search for the backup.
func CancelForRestore(dataDir string, now time.Time) error {
	return Cancel(dataDir, "somebody has tried to restore a backup of an earlier one here", now)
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
