package config

import (
	"fmt"
	"maps"
	"os"
	"slices"

	"countersign.io/countersign/identity"
)

// LoadShared reads a file of shared settings by itself, for a program that writes a server.yaml to go with it. It
// returns the values, which have no defaults and are not checked, and the paths of the keys that the file has.
func LoadShared(path string) (values *Server, keys []string, err error) {
	values = new(Server)
	d, err := decodeShared(path, values)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	return values, slices.Sorted(maps.Keys(d.lines)), d.report(path, new(faults))
}

// decodeShared reads a shared file into c, and keeps the values of c that the file does not set.
func decodeShared(path string, c *Server) (*decoder, error) {
	// Several commands read the file while the member runs. A pipe would block them.
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s is not a regular file", path)
	}
	data, err := read(path)
	if err != nil {
		return nil, err
	}

	// The version describes the file that it is in, and is optional here.
	ownVersion := c.Version
	c.Version = Version
	d := decode(data, c)
	var wrong faults
	wrong.version(c.Version)
	if len(wrong.list) > 0 {
		d.faults = []fault{{line: d.lines["version"], text: wrong.list[0].text}}
	}
	c.Version = ownVersion
	delete(d.lines, "version")

	// The usual advice is to add a version, which would start a member without its settings after a failed copy.
	if len(d.faults) == 1 && d.faults[0].empty {
		return nil, fmt.Errorf("%s is empty", path)
	}

	for _, key := range []string{"name", "advertise", "join_token_file", "shared_file"} {
		if line, written := d.lines[key]; written {
			d.faults = append(d.faults, fault{
				key: key, line: line, text: key + " cannot be shared. Set it only in each member's own file",
			})
			delete(d.lines, key)
		}
	}
	return d, nil
}

// mergeShared adds the settings of c.SharedFile to c, which d has decoded. Neither file overrides the other, so that
// a forgotten line on one member cannot silently undo a shared setting.
func (d *decoder) mergeShared(c *Server) {
	path := c.SharedFile
	if path == "" || c.Version > Version {
		return
	}
	fail := func(key, format string, args ...any) {
		d.faults = append(d.faults, fault{key: key, line: d.lines[key], text: fmt.Sprintf(format, args...)})
	}

	var wrong faults
	wrong.absolute("shared_file", path)
	if len(wrong.list) > 0 {
		fail("shared_file", "%s", wrong.list[0].text)
		return
	}
	shared, err := decodeShared(path, c)
	if err != nil {
		fail("shared_file", "shared_file: %v. Copy the members' shared file there, and let the member's user read it",
			err)
		return
	}

	d.sharedFile, d.sharedLines = path, shared.lines
	for _, f := range shared.faults {
		f.file = path
		d.faults = append(d.faults, f)
	}
	for _, key := range d.settings {
		if line, both := shared.lines[key]; both && key == withoutIndexes(key) { // a list is one setting
			fail(key, "%s is also set in line %d of %s. Remove one of the two", key, line, path)
		}
	}
}

// locate returns where a key is written. The file is empty unless it is the shared one.
func (d *decoder) locate(key string) (file string, line int, written bool) {
	if line, written = d.sharedLines[key]; written {
		return d.sharedFile, line, true
	}
	line, written = d.lines[key]
	return "", line, written
}
