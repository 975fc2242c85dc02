package csi

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// The kubelet repeats a volume's token only at its next pass over the pod, which can take two minutes. Without a token
// the agent can get no JWT-SVID, secret or renewal for the pod, so it saves each token for its next process. The file
// holds the bare token. It is outside the volume's folder, because the token must not reach the pod's containers: with
// it, they could ask the members directly, from any machine.

func (d *folder) tokens() string               { return filepath.Join(d.path, "tokens") }
func (d *folder) tokenFile(name string) string { return filepath.Join(d.tokens(), name) }

// saveToken writes the volume's token, unless the file has it already. The caller holds the volume's lock.
//
// A failure is only logged, and the kubelet's next call tries again. The volume works without the file, so an error
// would take more from the pod than the missing file does.
func (d *Driver) saveToken(v *volume) {
	token := v.copyToken()
	defer clear(token)
	if len(token) == 0 { // the agent is stopping
		return
	}

	path := d.dir.tokenFile(nameOf(v.ID))
	saved, err := durable.ReadPrivateFile(path, identity.MaxTokenBytes)
	defer clear(saved)
	if err == nil && bytes.Equal(saved, token) {
		return
	}

	if err := durable.WriteInMemory(path, token, 0o600); err != nil {
		d.log.Warn("cannot save a volume's token, so a restart of the agent may interrupt the pod's JWT-SVIDs and "+
			"secrets for up to two minutes",
			"pod", v.Pod.Namespace+"/"+v.Pod.Name, "error", err)
	}
}

// restoreToken gives a restored volume its saved token, if there is one that can still be used.
func (d *Driver) restoreToken(v *volume) {
	token, err := d.readToken(d.dir, &v.wanted)
	switch {
	case errors.Is(err, fs.ErrNotExist): // a volume need not have a saved token
	case err != nil:
		d.log.Warn("ignoring a volume's saved token, so the pod gets no new SVIDs or secrets until the kubelet "+
			"sends another token",
			"pod", v.Pod.Namespace+"/"+v.Pod.Name, "path", d.dir.tokenFile(nameOf(v.ID)), "error", err)
	default:
		v.setToken(token)
	}
}

// readToken returns a volume's saved token, which the caller must wipe.
func (d *Driver) readToken(dir *folder, w *wanted) ([]byte, error) {
	token, err := durable.ReadPrivateFile(dir.tokenFile(nameOf(w.ID)), identity.MaxTokenBytes)
	if err != nil {
		return nil, err
	}

	if err := d.checkSavedToken(token, w.Pod); err != nil {
		clear(token)
		return nil, err
	}
	return token, nil
}

// checkSavedToken applies the checks for a token from the kubelet, and also checks the expiry. A token that the members
// reject ends the pod's SVIDs, while a volume without a token keeps them.
func (d *Driver) checkSavedToken(token []byte, p pod) error {
	claims, err := attestor.ReadClaims(token)
	if err != nil {
		return err
	}
	if !d.now().Before(claims.ExpiresAt) {
		return errors.New("the token has expired")
	}
	return checkClaims(claims, p, d.cfg.Audience)
}

// removeToken wipes and deletes a file in the directory of tokens. A missing file is no error.
func (d *folder) removeToken(name string) error {
	root, err := os.OpenRoot(d.tokens())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("removing the volume's saved token: %w", err)
	}
	defer root.Close()

	if info, err := root.Lstat(name); err == nil && info.Mode().IsRegular() {
		wipeFile(root, name)
	}
	if err := root.RemoveAll(name); err != nil {
		return fmt.Errorf("removing the volume's saved token: %w", err)
	}
	return nil
}

// removeOrphanedTokens removes the tokens that have no record. A crash during a write leaves such a file, which
// nothing else would remove.
func (d *Driver) removeOrphanedTokens() error {
	names, err := d.dir.withoutRecord(d.dir.tokens())
	if err != nil {
		return err
	}

	var errs []error
	for _, name := range names {
		if d.other == nil || d.other.lacksRecord(name) {
			errs = append(errs, d.dir.removeToken(name))
		}
	}
	return errors.Join(errs...)
}
