package tpm

import (
	"cmp"
	"fmt"
	"os"
	"strings"
	"sync"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
)

// maxKeysFile has room for 100,000 machines.
const maxKeysFile = 16 << 20

// keysFile is the list of endorsement keys that may attest.
type keysFile struct {
	path string

	mu    sync.Mutex
	seen  os.FileInfo // of the file that names and err come from
	names map[string]string
	err   error
}

// read returns the machines' names by their keys' hashes. It parses the file only if it has changed, because strangers
// cause these calls. A faulty file admits nobody: the edit that broke it may have been meant to remove a key.
func (f *keysFile) read() (map[string]string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	info, err := os.Stat(f.path)
	if err != nil {
		return nil, fmt.Errorf("reading tpm.keys_file: %w", err)
	}
	if f.seen != nil && os.SameFile(f.seen, info) && f.seen.Size() == info.Size() &&
		f.seen.ModTime().Equal(info.ModTime()) {
		return f.names, f.err
	}
	raw, err := input.ReadFile(f.path, maxKeysFile)
	if err != nil {
		return nil, fmt.Errorf("reading tpm.keys_file: %w", err)
	}
	f.seen = info
	if f.names, f.err = parseKeys(raw); f.err != nil {
		f.err = fmt.Errorf("tpm.keys_file %s: %w", f.path, f.err)
	}
	return f.names, f.err
}

// parseKeys reads lines of the form HASH or HASH NAME. A # begins a comment. Errors reach strangers, so they quote
// nothing of the file.
func parseKeys(raw []byte) (map[string]string, error) {
	text, err := textfile.Decode(raw)
	if err != nil {
		return nil, err
	}
	names, number := map[string]string{}, 0
	for line := range strings.Lines(string(text)) {
		number++
		line, _, _ = strings.Cut(line, "#")
		fields := strings.Fields(line)
		if len(fields) == 0 {
			continue
		}
		hash, name := strings.TrimPrefix(strings.ToLower(fields[0]), "sha256:"), strings.Join(fields[1:], " ")
		if _, err := identity.ParseSelector(identity.SelectorTPMKey + ":" + hash); err != nil {
			return nil, fmt.Errorf("line %d does not begin with a key hash (the 64 hex digits that "+
				"\"countersign-agent tpm-key\" prints)",
				number)
		}
		if name != "" && identity.CheckAgentName(name) != nil {
			return nil, fmt.Errorf("line %d: the machine name after the hash must be one word of letters, digits, "+
				"'-', '_' and '.'",
				number)
		}
		names[hash] = cmp.Or(names[hash], name)
	}
	return names, nil
}
