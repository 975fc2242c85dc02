package state

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"slices"

	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// Cluster is what an agent needs to find and verify members after a reboot. None of it is secret.
type Cluster struct {
	Anchor  string   // names the configured trust anchors from which the agent came to trust Bundle
	Servers []string // the configured addresses from which it learnt Members
	Members []string
	Bundle  *identity.Bundle
}

// HasServers reports whether these are the servers that were configured, in any order.
func (c *Cluster) HasServers(servers []string) bool {
	return slices.Equal(addressSet(c.Servers), addressSet(servers))
}

func addressSet(addresses []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(addresses)))
}

type clusterJSON struct {
	Version int        `json:"version"`
	Anchor  string     `json:"anchor"`
	Servers []string   `json:"servers"`
	Members []string   `json:"members"`
	Bundle  bundleJSON `json:"bundle"`
}

// encodeCluster and parseCluster are each other's inverse.
func encodeCluster(c *Cluster) ([]byte, error) {
	return json.Marshal(clusterJSON{
		Version: stateVersion, Anchor: c.Anchor, Servers: addressSet(c.Servers), Members: addressSet(c.Members),
		Bundle: bundleToJSON(c.Bundle),
	})
}

func parseCluster(data []byte) (*Cluster, error) {
	var f clusterJSON
	if err := decode(data, &f); err != nil {
		return nil, err
	}

	b, err := f.Bundle.bundle()
	if err != nil {
		return nil, err
	}
	if _, err := trust.NewBundles(nil, b.TrustDomain, b, nil); err != nil {
		return nil, err
	}
	return &Cluster{Anchor: f.Anchor, Servers: f.Servers, Members: f.Members, Bundle: b}, nil
}

// ClusterFile keeps a Cluster on a disk, for an agent that has no KeyFile because it attests again after a reboot.
// Its methods are not safe for concurrent use.
type ClusterFile struct {
	Path string
	lock io.Closer
}

// Lock keeps other agents from writing the file until Close. It creates the directory if that is missing.
func (f *ClusterFile) Lock() (err error) {
	if err := makeDirOf(f.Path); err != nil || f.lock != nil {
		return err
	}
	f.lock, err = durable.Lock(f.Path + ".lock")
	return err
}

// Close releases the lock.
func (f *ClusterFile) Close() {
	if f.lock != nil {
		f.lock.Close()
	}
}

// Read returns nil if there is no file. The file must be private, because whoever writes it chooses the agent's roots.
func (f *ClusterFile) Read() (*Cluster, error) {
	data, err := readState(f.Path, maxStateFile)
	if data == nil {
		return nil, err
	}
	defer clear(data)

	c, err := parseCluster(data)
	if err != nil {
		return nil, fmt.Errorf("%s is damaged or has another purpose (%w)", f.Path, err)
	}
	return c, nil
}

// Save replaces the file atomically if it differs from c. With nil, it only checks the file. It never replaces a file
// that it cannot read, because a mistaken key_file may name the machine's private key, or another agent's.
func (f *ClusterFile) Save(c *Cluster) error {
	if err := f.Lock(); err != nil {
		return err
	}
	saved, err := f.Read()
	if err != nil || c == nil {
		return err
	}

	data, err := encodeCluster(c)
	if err != nil {
		return err
	}
	if saved != nil {
		if old, err := encodeCluster(saved); err == nil && bytes.Equal(old, data) {
			return nil
		}
	}
	return durable.WriteFile(f.Path, data, 0o600)
}
