package state

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"path/filepath"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/internal/durable"
)

// credentialFile is a file of its own, because released agents refuse a new field in agent.json. It names the agent,
// because such a release may have attested since, without updating the file.
type credentialFile struct {
	Version  int    `json:"version"`
	SPIFFEID string `json:"spiffe_id"`
	Setting  string `json:"setting_sha256"`
}

func newCredentialFile(id spiffeid.ID, setting string) credentialFile {
	sum := sha256.Sum256([]byte(setting))
	return credentialFile{Version: stateVersion, SPIFFEID: id.String(), Setting: hex.EncodeToString(sum[:])}
}

func (d *Dir) credentialPath() string { return filepath.Join(d.path, "credential.json") }

// SaveCredential records a hash of the setting with which the agent has attested.
func (d *Dir) SaveCredential(id spiffeid.ID, setting string) error {
	data, err := json.Marshal(newCredentialFile(id, setting))
	if err != nil {
		return err
	}
	return durable.WriteInMemory(d.credentialPath(), data, 0o600)
}

// CredentialDiffers reports whether the agent is known to have attested with another setting.
func (d *Dir) CredentialDiffers(id spiffeid.ID, setting string) bool {
	var saved credentialFile
	data, err := readState(d.credentialPath(), maxStateFile)
	if err != nil || decode(data, &saved) != nil {
		return false
	}
	return saved.SPIFFEID == id.String() && saved != newCredentialFile(id, setting)
}
