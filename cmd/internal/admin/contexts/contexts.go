// Package contexts keeps the clusters that a person has logged in to, and which of them is selected.
//
// Each context is one private file, NAME.json, so a crash never leaves a key without its certificate. The file current
// names the selected one.
package contexts

import (
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/textfile"
)

const (
	fileVersion = 1
	maxFile     = 1 << 20
	currentFile = "current"
)

// Context is a cluster, and a person's last session there. Certificates are DER.
type Context struct {
	Version   int      `json:"version"`
	Name      string   `json:"-"`
	Members   []string `json:"members"` // host:port
	Provider  string   `json:"provider"`
	BundleURL string   `json:"bundle_url,omitempty"` // where each login fetches the roots; empty: it trusts Roots
	Roots     [][]byte `json:"roots"`
	Revoked   [][]byte `json:"revoked,omitempty"` // hashes of keys, as package distrust has them
	Person    string   `json:"person"`
	// Chain is the SVID, leaf first. It stays after a logout, because it tells the cluster from others under its roots.
	Chain [][]byte `json:"chain"`
	Key   []byte   `json:"key,omitempty"` // PKCS #8; empty after a logout
}

// Expires returns the end of the session, or the zero time if there is none.
func (c *Context) Expires() time.Time {
	if len(c.Key) == 0 || len(c.Chain) == 0 {
		return time.Time{}
	}
	leaf, err := x509.ParseCertificate(c.Chain[0])
	if err != nil {
		return time.Time{}
	}
	return leaf.NotAfter
}

// Names have no capitals, because two that differ only in case would be one file on macOS and Windows.
var validName = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]{0,199}$`)

// CheckName refuses what cannot be the name of a context.
func CheckName(name string) error {
	if !validName.MatchString(name) {
		return fmt.Errorf("%w: invalid context name %.100q. Use lower-case letters, digits, '.', '_' and '-', and "+
			"start with a letter or digit", identity.ErrInvalid, name)
	}
	return nil
}

// pathOf returns the path of a file in this user's folder of contexts.
func pathOf(file string) (string, error) {
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", fmt.Errorf("%w: finding the directory for contexts: %v", identity.ErrPrecondition, err)
	}
	return filepath.Join(dir, "countersign", "contexts", file), nil
}

func pathOfContext(name string) (string, error) {
	if err := CheckName(name); err != nil {
		return "", err
	}
	return pathOf(name + ".json")
}

func notFound(name string) error {
	return fmt.Errorf("%w: context %s does not exist. To list the contexts, run: `countersign context list`",
		identity.ErrNotFound, name)
}

// Load reads a context. The error wraps identity.ErrNotFound if there is none of that name.
func Load(name string) (*Context, error) {
	path, err := pathOfContext(name)
	if err != nil {
		return nil, err
	}
	raw, err := durable.ReadPrivateFile(path, maxFile)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, notFound(name)
	} else if err != nil {
		return nil, fmt.Errorf("%w: context %s: %v", identity.ErrInvalid, name, err)
	}
	defer clear(raw)
	c := &Context{Name: name}
	text, err := textfile.Decode(raw)
	if err == nil {
		err = durable.DecodeJSON(text, c, fileVersion, durable.OrOlder)
	}
	if err == nil && (c.Version != fileVersion || len(c.Members) == 0 || len(c.Roots) == 0) {
		err = errors.New("the context file is incomplete. It needs a valid version, member addresses and root " +
			"certificates")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read %s (%v). To start over with a new login, first run: `countersign "+
			"context delete %s`", identity.ErrInvalid, path, err, name)
	}
	return c, nil
}

// Save creates or replaces a context.
func Save(c *Context) error {
	path, err := pathOfContext(c.Name)
	if err != nil {
		return err
	}
	c.Version = fileVersion
	raw, err := json.MarshalIndent(c, "", "  ")
	if err != nil {
		return fmt.Errorf("encoding context %s: %w", c.Name, err)
	}
	defer clear(raw)
	return write(path, raw)
}

func write(path string, data []byte) error {
	dir := filepath.Dir(path)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("creating the directory for contexts: %w", err)
	}
	// On Windows, the user's profile protects the folder.
	if err := durable.PrivateDir(dir); err != nil && !errors.Is(err, errors.ErrUnsupported) {
		return err
	}
	return durable.WriteFile(path, data, 0o600)
}

// Names returns the names of all contexts.
func Names() ([]string, error) {
	dir, err := pathOf("")
	if err != nil {
		return nil, err
	}
	files, err := os.ReadDir(dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("listing the contexts: %w", err)
	}
	var names []string
	for _, f := range files {
		if name, ok := strings.CutSuffix(f.Name(), ".json"); ok && CheckName(name) == nil {
			names = append(names, name)
		}
	}
	return names, nil
}

// Delete removes a context. If it is the selected one, it stays selected, so that commands fail instead of reaching
// another cluster.
func Delete(name string) error {
	path, err := pathOfContext(name)
	if err != nil {
		return err
	}
	if err := os.Remove(path); errors.Is(err, fs.ErrNotExist) {
		return notFound(name)
	} else if err != nil {
		return fmt.Errorf("deleting context %s: %w", name, err)
	}
	return durable.SyncDir(filepath.Dir(path))
}

// Current returns the name of the selected context, or "" if none is selected. A user without a usable home folder,
// such as a member's, has selected none.
func Current() (string, error) {
	path, err := pathOf(currentFile)
	if err != nil {
		return "", nil
	}
	_, err = os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.ENOTDIR) {
		return "", nil
	}
	raw, err := durable.ReadPrivateFile(path, maxFile)
	if err == nil {
		raw, err = textfile.Value(raw)
	}
	name := string(raw)
	if err == nil && CheckName(name) != nil {
		err = errors.New("the file does not contain a valid context name")
	}
	if err != nil {
		return "",
			fmt.Errorf("%w: cannot read the selected context from %s (%v). Use --socket for a local member, or "+
				"select a context: `countersign context use NAME`", identity.ErrInvalid, path, err)
	}
	return name, nil
}

// Use selects a context.
func Use(name string) error {
	if _, err := Load(name); err != nil {
		return err
	}
	path, err := pathOf(currentFile)
	if err != nil {
		return err
	}
	return write(path, []byte(name+"\n"))
}

// Unset selects no context.
func Unset() error {
	path, err := pathOf(currentFile)
	if err != nil {
		return err
	}
	if err := os.Remove(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return fmt.Errorf("deselecting the context: %w", err)
	}
	return durable.SyncDir(filepath.Dir(path))
}
