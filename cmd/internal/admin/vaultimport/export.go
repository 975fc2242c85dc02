package vaultimport

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"

	"countersign.io/countersign/internal/parse/textfile"
)

// export maps the paths of Vault's API to the data of their answers. A path that ends in a slash has the keys that
// Vault listed, which show whether the export is complete. That matters, because a missing part may be a deny.
type export struct {
	answers map[string]json.RawMessage
	err     error // the first answer that was missing or malformed
}

// engine is a secrets engine or an auth method.
type engine struct {
	Type, Accessor string
	Options        struct{ Version string }
}

func (e engine) versioned() bool { return e.Type == "kv" && e.Options.Version == "2" }

// entity is Vault's record of a client. Vault creates one at a service account's first login.
type entity struct {
	Disabled bool
	Policies []string
	GroupIDs []string `json:"group_ids"` // including the inherited groups
	Aliases  []struct {
		Name     string
		Accessor string `json:"mount_accessor"`
		Metadata map[string]string
	}
}

type group struct{ Policies []string }

// enforcement names the logins that need a second factor.
type enforcement struct {
	Accessors []string `json:"auth_method_accessors"`
	Types     []string `json:"auth_method_types"`
	Entities  []string `json:"identity_entity_ids"`
	Groups    []string `json:"identity_group_ids"`
}

// readExport merges a sequence of JSON objects. Its errors quote no value, because the export of the secrets' values is
// easily given by mistake.
func readExport(data []byte) (*export, error) {
	text, err := textfile.Decode(data)
	if err != nil {
		return nil, err
	}

	x := &export{answers: map[string]json.RawMessage{}}
	for decoder := json.NewDecoder(bytes.NewReader(text)); ; {
		var answers map[string]json.RawMessage
		rest := bytes.TrimLeft(text[decoder.InputOffset():], " \t\r\n")
		if err := decoder.Decode(&answers); errors.Is(err, io.EOF) {
			return x, nil
		} else if err != nil {
			line := 1 + bytes.Count(text[:len(text)-len(rest)], []byte("\n"))
			return nil, fmt.Errorf("line %d does not begin a valid and complete JSON object", line)
		}

		for path, answer := range answers {
			if x.answers[path] != nil {
				return nil, fmt.Errorf("%.200q appears twice", path)
			}
			x.answers[path] = answer
		}
	}
}

func (x *export) fail(path, problem string) {
	if x.err == nil {
		x.err = fmt.Errorf("the answer for %.200q is %s", path, problem)
	}
}

func answer[T any](x *export, path string) (data T) {
	switch raw := x.answers[path]; {
	case raw == nil || string(raw) == "null":
		x.fail(path, "missing")
	case json.Unmarshal(raw, &data) != nil:
		x.fail(path, "not in the form that Vault gives")
	}
	return data
}

// names returns the names at any depth below a directory, relative to that directory.
func (x *export) names(directory string) (names []string) {
	seen := map[string]bool{}
	for pending := []string{""}; len(pending) > 0; pending = pending[1:] {
		for _, key := range answer[[]string](x, directory+pending[0]) {
			name := pending[0] + key
			switch {
			case seen[name]:
			case strings.HasSuffix(key, "/"):
				pending = append(pending, name)
			default:
				names = append(names, name)
			}
			seen[name] = true
		}
	}
	return names
}

// answersBelow returns the answer for each name below a directory.
func answersBelow[T any](x *export, directory string) map[string]T {
	all := map[string]T{}
	for _, name := range x.names(directory) {
		all[name] = answer[T](x, directory+name)
	}
	return all
}
