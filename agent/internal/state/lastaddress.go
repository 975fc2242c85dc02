package state

import (
	"slices"

	"countersign.io/countersign/internal/durable"
)

// LastAddress is where the agent last had a session, and the settings under which it did. It has a file of its own
// beside the key file, because released agents refuse a new field in that one.
type LastAddress struct {
	Version     int      `json:"version"`
	TrustDomain string   `json:"trust_domain"`
	Servers     []string `json:"servers"`
	Address     string   `json:"address"`
}

const lastAddressSuffix = ".address"

// ReadLastAddress returns the zero value if the file is missing or unusable, which only makes a start slower.
func ReadLastAddress(keyFile string) LastAddress {
	var last LastAddress
	data, err := readState(keyFile+lastAddressSuffix, maxStateFile)
	if err != nil || decode(data, &last) != nil {
		return LastAddress{}
	}
	return last
}

// For returns the address if it was saved under these settings, and otherwise "".
func (l LastAddress) For(trustDomain string, servers []string) string {
	if l.TrustDomain != trustDomain || !slices.Equal(addressSet(l.Servers), addressSet(servers)) {
		return ""
	}
	return l.Address
}

// Save replaces the file atomically if it says something else.
func (l LastAddress) Save(keyFile string) error {
	if ReadLastAddress(keyFile).For(l.TrustDomain, l.Servers) == l.Address {
		return nil
	}

	l.Version = stateVersion
	return durable.WriteJSON(keyFile+lastAddressSuffix, l, 0o600)
}
