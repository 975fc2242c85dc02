package csi

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"countersign.io/countersign/attestor"
)

// A running container keeps the directory that was mounted when it started, so a volume cannot follow a change of
// csi.dir. The volumes in Config.OtherDir are therefore served where they are until their pods end. Their records stay
// beside them, where the agent finds them again after a rollback. Only their tokens move, because a token works from
// any machine.
//
// A container may be able to write that directory. So a record there counts only if the kernel confirms that its volume
// is mounted from there.

// openOther opens and locks Config.OtherDir, if it exists.
func (d *Driver) openOther(memory func(string) (bool, error)) error {
	path := d.cfg.OtherDir
	if _, err := os.Lstat(path); path == "" || errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	other, err := openDir(path, memory)
	if err == nil {
		d.otherLock, err = other.lock()
	}
	if err != nil {
		return fmt.Errorf("opening the volumes that an earlier agent left in %s: %w", path, err)
	}
	d.other = other
	return nil
}

// folders returns every folder that may hold volumes.
func (d *Driver) folders() []*folder {
	if d.other == nil {
		return []*folder{d.dir}
	}
	return []*folder{d.dir, d.other}
}

// locate returns the folder of the volume that is mounted at w's place. If none is, it returns the folder for new
// volumes, and says what is mounted instead.
func (d *Driver) locate(w *wanted) (*folder, mountState, error) {
	name := nameOf(w.ID)
	if d.other != nil {
		if at, err := d.mounts.mountedAt(d.other.volume(name), w.place()); err != nil || at == ours {
			return d.other, at, err
		}
	}
	at, err := d.mounts.mountedAt(d.dir.volume(name), w.place())
	return d.dir, at, err
}

// moveToken saves the token that an earlier agent left for a volume in the other folder. After a rollback both folders
// may have a token, and the one that lasts longer counts.
func (d *Driver) moveToken(v *volume) {
	if d.other == nil {
		return
	}
	token, err := d.readToken(d.other, &v.wanted)
	if err != nil {
		return
	}

	own := v.copyToken()
	defer clear(own)
	if expiryOf(token).Before(expiryOf(own)) {
		clear(token)
		return
	}
	v.setToken(token)
	d.saveToken(v)
}

// expiryOf returns the zero time if there is no token.
func expiryOf(token []byte) time.Time {
	claims, err := attestor.ReadClaims(token)
	if err != nil {
		return time.Time{}
	}
	return claims.ExpiresAt
}

// vacateOther deletes the tokens in the other folder, and the whole folder once it has no volume. It runs after the
// volumes have been restored.
func (d *Driver) vacateOther() error {
	if d.other == nil {
		return nil
	}

	tokens, err := os.ReadDir(d.other.tokens())
	errs := []error{err}
	for _, token := range tokens {
		errs = append(errs, d.other.removeToken(token.Name()))
	}

	records, err := os.ReadDir(d.other.records())
	if err := errors.Join(append(errs, err)...); err != nil || len(records) > 0 {
		return err
	}
	path := d.other.path
	d.other = nil
	return os.RemoveAll(path)
}
