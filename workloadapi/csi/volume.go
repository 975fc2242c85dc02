package csi

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// These are the reasons why a volume is not served. Only an unmount is a denial. In the other cases the pod may still
// be running, and a denial would make its consumers drop their secrets and SVIDs.
var (
	errUnmounted = fmt.Errorf("%w: the volume has been unmounted", identity.ErrDenied)
	errStopping  = fmt.Errorf("%w: %w: try again", identity.ErrUnavailable, errcode.ErrAgentStopping)
	errNotServed = fmt.Errorf("%w: the agent is not serving the pod's volume yet. Try again", identity.ErrUnavailable)
)

// volume is a volume that the driver serves.
type volume struct {
	wanted
	key     string  // attestor.Workload.Key
	home    *folder // holds its directory and its record
	socket  io.Closer
	capture io.Closer     // nil unless Mesh
	files   *keeper       // nil without files
	secrets *secretKeeper // nil without secrets

	mu           sync.Mutex
	stopPrefetch func() // stops Driver.prefetchIdentity; nil: not started
	token        []byte // the newest; nil: none was saved, and the kubelet has sent none since the agent started
	closed       error  // what attest answers after close
}

func newVolume(w *wanted) *volume {
	return &volume{wanted: *w, key: attestor.VolumeKey(w.Pod.UID, w.ID)}
}

// attest attributes every caller on the volume's socket to its pod.
func (v *volume) attest(context.Context) (*attestor.Workload, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.closed != nil {
		return nil, v.closed
	}
	return &attestor.Workload{
		Key: v.key, PodUID: v.Pod.UID,
		Evidence: identity.Evidence{
			Token: bytes.Clone(v.token), Pod: v.Pod.Namespace + "/" + v.Pod.Name + "/" + v.Pod.UID,
		},
	}, nil
}

// setToken takes ownership of a newer token and wipes the previous one.
func (v *volume) setToken(token []byte) {
	v.mu.Lock()
	defer v.mu.Unlock()
	clear(v.token)
	v.token = token
	if v.closed != nil {
		clear(token)
		v.token = nil
	}
}

// copyToken returns a copy of the newest token, which the caller must wipe.
func (v *volume) copyToken() []byte {
	v.mu.Lock()
	defer v.mu.Unlock()
	return bytes.Clone(v.token)
}

// close ends the sockets and the files' renewal, and wipes the token. Calls that are still under way get the error why.
// It may be called again.
func (v *volume) close(why error) error {
	v.mu.Lock()
	v.closed = why
	clear(v.token)
	v.token = nil
	stopPrefetch := v.stopPrefetch
	v.mu.Unlock()
	if stopPrefetch != nil {
		stopPrefetch()
	}
	if v.files != nil {
		v.files.stop()
	}
	if v.secrets != nil {
		v.secrets.stop()
	}
	var errs []error
	for _, socket := range []io.Closer{v.capture, v.socket} {
		if socket != nil {
			errs = append(errs, socket.Close())
		}
	}
	return errors.Join(errs...)
}

// folder holds the volumes, on a tmpfs:
//
//	lock            held while an agent runs
//	volumes/HEX/    what a pod sees: agent.sock, capture.sock for the mesh, files, and secrets/
//	records/HEX.json  the volume's pod and attributes
//	tokens/HEX      the pod's newest token
//
// HEX is a hash of the volume ID. A record is written before its token and its folder, and removed after them, so a
// token or a folder without a record is an orphan.
type folder struct{ path string }

const (
	recordVersion   = 1
	meshVersion     = 2       // only of volumes for the mesh, so that the first release reads all others
	secretsVersion  = 3       // likewise, only of volumes with secrets
	templateVersion = 4       // likewise, only of volumes with templates
	namesVersion    = 5       // likewise, only of volumes that name their files or the files' owner
	layoutVersion   = 6       // likewise, only of volumes with a layout
	maxRecord       = 1 << 20 // exceeds the longest names, fields and templates together, escaped for JSON
	socketName      = "agent.sock"
	maxDirBytes     = 107 - len("/volumes/") - 2*16 - len("/"+socketName) // of folder.path, so that socket paths fit
)

// record preserves a volume across a restart of the agent. It holds no token.
type record struct {
	Version int `json:"version"`
	wanted
}

func (w *wanted) version() int {
	if w.Layout != "" {
		return layoutVersion
	}
	if w.Names != (fileNames{}) || w.Owner != nil {
		return namesVersion
	}
	if len(w.Templates) > 0 {
		return templateVersion
	}
	if len(w.Secrets) > 0 {
		return secretsVersion
	}
	if w.Mesh {
		return meshVersion
	}
	return recordVersion
}

func openDir(path string, memory func(string) (bool, error)) (*folder, error) {
	if err := ownFolder(path); err != nil {
		return nil, fmt.Errorf("opening csi.dir: %w", err)
	}
	ok, err := memory(path)
	if err != nil {
		return nil, fmt.Errorf("opening csi.dir: %w", err)
	}
	if !ok {
		return nil, fmt.Errorf(
			"%w: csi.dir %s is not on a tmpfs, and private keys must not be written to disk. Use a directory under "+
				"/run",
			identity.ErrInvalid, path)
	}
	d := &folder{path}
	for _, p := range []string{d.volumes(), d.records(), d.tokens()} {
		if err := durable.PrivateDir(p); err != nil {
			return nil, fmt.Errorf("opening csi.dir: %w: %w", identity.ErrInvalid, err)
		}
	}
	return d, nil
}

// ownFolder makes a folder that no other user may enter. If the kubelet created it for a hostPath, ownFolder removes
// the read permission of others.
func ownFolder(path string) error {
	if err := durable.MakeDirs(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	info, err := os.Lstat(path)
	if err == nil && info.IsDir() && info.Mode().Perm()&0o022 == 0 && info.Mode().Perm()&0o055 != 0 {
		if err := os.Chmod(path, 0o700); err != nil {
			return err
		}
	}
	if err := durable.PrivateDir(path); err != nil {
		return fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	return nil
}

func (d *folder) volumes() string               { return filepath.Join(d.path, "volumes") }
func (d *folder) records() string               { return filepath.Join(d.path, "records") }
func (d *folder) lock() (io.Closer, error)      { return durable.Lock(filepath.Join(d.path, "lock")) }
func (d *folder) volume(name string) string     { return filepath.Join(d.volumes(), name) }
func (d *folder) recordFile(name string) string { return filepath.Join(d.records(), name+".json") }

// nameOf is what a volume's folder and record are called.
func nameOf(id string) string {
	h := sha256.Sum256([]byte(id))
	return hex.EncodeToString(h[:16])
}

// write writes a volume's record.
func (d *folder) write(w *wanted) error {
	if err := durable.WriteJSON(d.recordFile(nameOf(w.ID)), record{w.version(), *w}, 0o600); err != nil {
		return fmt.Errorf("saving the volume's state: %w", err)
	}
	return nil
}

// parseRecord parses a record strictly, with the same checks as for a request.
func parseRecord(data []byte) (*wanted, error) {
	var r record
	if err := durable.DecodeJSON(data, &r, layoutVersion, durable.Strict, durable.OrOlder); err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	if r.Version != r.version() {
		return nil, fmt.Errorf("%w: the file has unsupported format version %d", identity.ErrInvalid, r.Version)
	}
	if err := r.validate(); err != nil {
		return nil, err
	}
	return &r.wanted, nil
}

// read reads every record. It reports an unreadable record to bad and leaves it, because the kubelet's next call for
// that volume repairs it.
func (d *folder) read(bad func(path string, err error)) ([]*wanted, error) {
	entries, err := os.ReadDir(d.records())
	if err != nil {
		return nil, fmt.Errorf("reading the volumes' saved state: %w", err)
	}
	var out []*wanted
	for _, e := range entries {
		path := filepath.Join(d.records(), e.Name())
		name, ok := strings.CutSuffix(e.Name(), ".json")
		if !ok {
			// left by a crash during a write
			if strings.HasPrefix(e.Name(), ".") && strings.HasSuffix(e.Name(), ".tmp") {
				if err := os.Remove(path); err != nil {
					bad(path, err)
				}
			}
			continue
		}
		data, err := durable.ReadPrivateFile(path, maxRecord)
		if err != nil {
			bad(path, err)
			continue
		}
		w, err := parseRecord(data)
		if err == nil && nameOf(w.ID) != name {
			err = fmt.Errorf("%w: the CSI volume's state file was renamed or is damaged, because its name does not "+
				"match the volume saved in it",
				identity.ErrInvalid)
		}
		if err != nil {
			bad(path, err)
			continue
		}
		out = append(out, w)
	}
	return out, nil
}

// withoutRecord lists the orphans in the directory of volumes or in that of tokens.
func (d *folder) withoutRecord(dir string) ([]string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("reading the volumes: %w", err)
	}
	var out []string
	for _, e := range entries {
		if d.lacksRecord(e.Name()) {
			out = append(out, e.Name())
		}
	}
	return out, nil
}

func (d *folder) lacksRecord(name string) bool {
	_, err := os.Lstat(d.recordFile(name))
	return errors.Is(err, fs.ErrNotExist)
}

// make makes a volume's folder, or takes the one that is there.
func (d *folder) make(name string) error {
	err := os.Mkdir(d.volume(name), 0o755)
	if err == nil {
		err = os.Chmod(d.volume(name), 0o755) // whatever the umask
	} else if errors.Is(err, fs.ErrExist) {
		var info fs.FileInfo
		if info, err = os.Lstat(d.volume(name)); err == nil && !info.IsDir() {
			err = fmt.Errorf("%w: %s exists and is not a directory", identity.ErrInvalid, d.volume(name))
		}
	}
	if err != nil {
		return fmt.Errorf("creating the volume's directory: %w", err)
	}
	return nil
}

// remove wipes and deletes a volume's token and its folder, and then deletes its record. Missing parts are no error. It
// follows no planted symlink out of the folder.
func (d *folder) remove(name string) error {
	if err := d.removeToken(name); err != nil {
		return err
	}

	root, err := os.OpenRoot(d.volumes())
	if err != nil {
		return fmt.Errorf("removing the volume: %w", err)
	}
	defer root.Close()
	if v, err := root.OpenRoot(name); err == nil {
		wipe(v)
		v.Close()
	}
	if err := root.RemoveAll(name); err != nil {
		return fmt.Errorf("removing the volume: %w", err)
	}
	if err := os.Remove(d.recordFile(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("removing the volume's saved state: %w", err)
	}
	return nil
}

// wipe overwrites all files of a volume, since a key can have any name. It ignores errors, because the folder is
// deleted right afterwards.
func wipe(v *os.Root) {
	_ = fs.WalkDir(v.FS(), ".", func(path string, e fs.DirEntry, err error) error {
		if err == nil && e.Type().IsRegular() {
			wipeFile(v, path)
		}
		return nil
	})
}

// wipeFile overwrites a regular file that is about to be deleted.
func wipeFile(root *os.Root, path string) {
	f, err := root.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return
	}
	defer f.Close()

	if info, err := f.Stat(); err == nil && info.Mode().IsRegular() && info.Size() <= maxRecord {
		_, _ = f.Write(make([]byte, info.Size()))
	}
}
