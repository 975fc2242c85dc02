// Package state saves what the agent needs after a restart. A Store keeps SVIDs and bundles in a Dir on a tmpfs. A
// KeyFile or a ClusterFile is on a disk, so that it also survives a reboot. docs/dev/FORMATS.md lists the formats.
package state

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

const (
	stateVersion = 1
	// maxStateFile exceeds the bundles of the most partners, and the SVIDs of a workload with the most identities.
	maxStateFile = 16 << 20
	maxRestored  = 20000 // workloads
)

// Dir is the folder in memory where live SVIDs outlive the agent's process, keys and all:
//
//	lock         held while an agent runs
//	agent.json   the agent's own SVID
//	credential.json  a hash of the setting with which the agent attested
//	trust.json   bundles and members
//	uses.json    expiry of the SVIDs that callers may use and that have no file
//	position.json  the newest point in the cluster's history that the agent has seen
//	svid/HEX.json  one workload each
//	digests.json  the digests of the entries that those SVIDs were issued by
//	mesh/        rules and counts of proxies: see package relay
//
// Every file is replaced whole. A crash leaves the old one, at worst an SVID that was dropped a moment before: the
// first member the next process connects to says so, since it is told what the agent serves.
type Dir struct {
	path  string
	Write func(path string, data []byte, perm os.FileMode) error // a test has one that fails
}

// OpenDir creates or opens a private directory. memory reports whether a path is on a tmpfs, which it must be.
func OpenDir(path string, memory func(string) (bool, error)) (*Dir, error) {
	// The parent may also hold the Workload API socket, which every user must reach.
	if err := durable.MakeDirs(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("opening the agent's state directory (state_dir): %w: %w", identity.ErrInvalid, err)
	}
	for _, p := range []string{path, filepath.Join(path, "svid")} {
		if err := durable.PrivateDir(p); err != nil {
			return nil, fmt.Errorf("opening the agent's state directory: %w: %w", identity.ErrInvalid, err)
		}
		ok, err := memory(p)
		if err != nil {
			return nil, fmt.Errorf("opening the agent's state directory: %w", err)
		}
		if !ok {
			return nil, fmt.Errorf("%w: the agent's state directory %s is not on a tmpfs, and private keys must not "+
				"be written to disk. Set state_dir to a directory under /run, or to \"none\"", identity.ErrInvalid, p)
		}
	}
	return &Dir{path: path, Write: durable.WriteInMemory}, nil
}

// Lock keeps other agents out of the directory until the result is closed.
func (d *Dir) Lock() (io.Closer, error) { return durable.Lock(filepath.Join(d.path, "lock")) }

// OwnPath returns the file of the agent's own SVID.
func (d *Dir) OwnPath() string { return filepath.Join(d.path, "agent.json") }

// TrustPath returns the file of the bundles and members.
func (d *Dir) TrustPath() string { return filepath.Join(d.path, "trust.json") }

// UsesPath returns the file of uses.
func (d *Dir) UsesPath() string { return filepath.Join(d.path, "uses.json") }

// SVIDPath returns the file of the workload with this cache key.
func (d *Dir) SVIDPath(key string) string {
	h := sha256.Sum256([]byte(key))
	return filepath.Join(d.path, "svid", hex.EncodeToString(h[:16])+".json")
}

// Files lists the workloads' files, and the temporary files that a crash left.
func (d *Dir) Files() (whole, torn []string, err error) {
	dir := filepath.Join(d.path, "svid")
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, nil, fmt.Errorf("reading the agent's state directory: %w", err)
	}
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		switch {
		case strings.HasPrefix(e.Name(), ".") && strings.HasSuffix(e.Name(), ".tmp"):
			torn = append(torn, path)
		case strings.HasSuffix(e.Name(), ".json"):
			whole = append(whole, path)
		}
	}
	return whole, torn, nil
}

func readState(path string, limit int64) ([]byte, error) {
	data, err := durable.ReadPrivateFile(path, limit)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return data, err
}

func removeFile(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
