package setup

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// readShared reads --shared-file, so that init neither asks for its settings nor writes them a second time.
func (a *Answers) readShared() (err error) {
	if a.SharedFile == "" {
		return nil
	}
	if a.SharedFile, err = filepath.Abs(a.SharedFile); err != nil {
		return fmt.Errorf("finding --shared-file: %w", err)
	}
	if a.packagedUser() != nil && hiddenFromUnit(a.SharedFile) {
		return fmt.Errorf("%w: the member reads --shared-file at every start, but its service cannot see %q. Move "+
			"the file to %s", identity.ErrInvalid, a.SharedFile, a.Dir)
	}

	values, keys, err := config.LoadShared(a.SharedFile)
	if err != nil {
		return fmt.Errorf("--shared-file: %w", err)
	}
	a.sharedKeys = keys
	a.production.settings = settingsOf(values)
	a.TrustDomain = cmp.Or(a.TrustDomain, values.TrustDomain)
	if a.DataDir == "" && values.DataDir != "" {
		a.DataDir = filepath.Clean(values.DataDir)
	}
	return nil
}

// unlessShared returns the text that sets a key, or nothing if the shared file has that key.
func (a *Answers) unlessShared(key, text string) string {
	if slices.Contains(a.sharedKeys, key) {
		return ""
	}
	return text
}
