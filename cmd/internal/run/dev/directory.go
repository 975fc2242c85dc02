package dev

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/cmd/internal/localsocket"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/network/socketpath"
)

// DefaultTrustDomain is the trust domain of a new directory, unless the user or the files name another.
const DefaultTrustDomain = "dev.test"

func (d *Domain) dataDir() string     { return filepath.Join(d.Dir, "data") }
func (d *Domain) adminSocket() string { return filepath.Join(d.Dir, "admin.sock") }

func (d *Domain) hasData() bool {
	_, err := os.Stat(d.dataDir())
	return err == nil
}

// resolve settles the paths and the trust domain. It changes no file.
func (d *Domain) resolve() (err error) {
	if d.Dir == "" {
		if d.Dir, err = localsocket.DevDir(); err != nil {
			return fmt.Errorf("%w. Choose a directory with --data", err)
		}
	}
	if d.Dir, err = filepath.Abs(d.Dir); err != nil {
		return fmt.Errorf("finding --data: %w", err)
	}
	if err := checkDirPath(d.Dir); err != nil {
		return fmt.Errorf("%w: --data %q: %v", identity.ErrInvalid, d.Dir, err)
	}

	if err := d.resolveAgentSocket(); err != nil {
		return fmt.Errorf("%w: --agent-socket: %v", identity.ErrInvalid, err)
	}

	ofFiles := ""
	if d.Files != nil {
		ofFiles = d.Files.TrustDomain()
	}
	d.TrustDomain = cmp.Or(d.TrustDomain, d.storedTrustDomain(), ofFiles, DefaultTrustDomain)
	return nil
}

// checkDirPath rejects a directory whose sockets and key file could not be named in URIs.
func checkDirPath(dir string) error {
	if strings.ContainsAny(dir, "#?%") {
		return errors.New(`the path must not contain "#", "?" or "%". Choose another directory`)
	}
	return socketpath.CheckForm(filepath.Join(dir, "admin.sock"))
}

func (d *Domain) resolveAgentSocket() error {
	if d.AgentSocket == "" {
		return nil
	}

	given := strings.TrimPrefix(d.AgentSocket, "unix://") // as in SPIFFE_ENDPOINT_SOCKET
	path, err := filepath.Abs(given)
	if err != nil {
		return err
	}

	d.AgentSocket = path
	return cmp.Or(socketpath.CheckForm(given), socketpath.CheckForm(path), socketpath.CheckType(path),
		socketpath.CheckFolder(path))
}

func (d *Domain) checkTrustDomain() error {
	if stored := d.storedTrustDomain(); stored != "" && stored != d.TrustDomain {
		return fmt.Errorf("%w: the CA in %s has the trust domain %q, not %q. To keep using it, omit --trust-domain. %s",
			identity.ErrPrecondition, d.Dir, stored, d.TrustDomain, d.startOver())
	}
	return nil
}

// storedTrustDomain returns "" for a new directory, and also for a damaged one, which the member then reports.
func (d *Domain) storedTrustDomain() string {
	var stored struct {
		TrustDomain spiffeid.TrustDomain `json:"trust_domain"`
	}
	raw, err := durable.ReadPrivateFile(filepath.Join(d.dataDir(), "member.json"), 64<<10)
	if err != nil || json.Unmarshal(raw, &stored) != nil {
		return ""
	}
	return stored.TrustDomain.Name()
}

func (d *Domain) createDir() error {
	if err := os.MkdirAll(filepath.Dir(d.Dir), 0o700); err != nil {
		return fmt.Errorf("creating the data directory: %w", err)
	}
	if err := durable.PrivateDir(d.Dir); err != nil {
		return fmt.Errorf("creating the data directory: %w", err)
	}

	if conn, err := net.Dial("unix", d.adminSocket()); err == nil {
		conn.Close()
		return d.alreadyRunning()
	}
	return nil
}

// temporaryDir creates a private directory whose path suits sockets. The TMPDIR of a build tool or a CI job often does
// not.
func temporaryDir() (string, error) {
	const prefix, longestSuffix = "countersign-dev-", "4294967295"

	parent, err := filepath.Abs(os.TempDir())
	if err != nil || checkDirPath(filepath.Join(parent, prefix+longestSuffix)) != nil {
		parent = "/tmp"
	}

	dir, err := os.MkdirTemp(parent, prefix)
	if err != nil {
		return "", fmt.Errorf("cannot create a temporary directory (%w). Set TMPDIR, or use --data", err)
	}
	return dir, nil
}
