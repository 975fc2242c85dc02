package acmeport

import (
	"errors"
	"os"

	"countersign.io/countersign/internal/durable"
)

// JournalFile is the path of a member's acmeaccounts.Journal.
type JournalFile string

// maxJournal exceeds the longest journal before its compaction.
const maxJournal = 128 << 20

// Read returns the whole file.
func (f JournalFile) Read() ([]byte, error) { return durable.ReadPrivateFile(string(f), maxJournal) }

// Replace writes the whole file, and syncs it.
func (f JournalFile) Replace(content []byte) error {
	return durable.WriteFile(string(f), content, 0o600)
}

// Append does not sync.
func (f JournalFile) Append(line []byte) error {
	file, err := os.OpenFile(string(f), os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	_, err = file.Write(line)
	return errors.Join(err, file.Close())
}
