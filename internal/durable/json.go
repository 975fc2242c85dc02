package durable

import (
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"os"
	"slices"
)

// ErrNewer is wrapped when a newer release wrote a file. Such a file is not damaged, so a caller that sets damaged
// files aside must look for this error first.
var ErrNewer = errors.New("newer format version")

// JSONOption changes what DecodeJSON accepts. docs/dev/FORMATS.md says which files are strict.
type JSONOption int

const (
	// Strict rejects unknown fields.
	Strict JSONOption = iota
	// OrOlder also accepts a lower version, and a file without one.
	OrOlder
)

// DecodeJSON parses one JSON object into v. The object must have the given version in its field "version" or "format".
// The error for a higher version wraps ErrNewer, and any other error means that the data is damaged.
func DecodeJSON(data []byte, v any, version int, options ...JSONOption) error {
	found := versionOf(data)
	if found > version {
		return Newer(data, version)
	}

	unknownFields := jsonv2.RejectUnknownMembers(slices.Contains(options, Strict))
	if err := jsonv2.Unmarshal(data, v, json.DefaultOptionsV1(), unknownFields); err != nil {
		return fmt.Errorf("invalid JSON: %w", err)
	}
	if found != version && !slices.Contains(options, OrOlder) {
		return fmt.Errorf("unknown format version %d", found)
	}
	return nil
}

// Newer returns an error that wraps ErrNewer if the JSON object's version is higher than reads.
func Newer(data []byte, reads int) error {
	if found := versionOf(data); found > reads {
		return refuse(ErrNewer, "the file has format version %d, but this release reads version %d. Use the newer "+
			"release that wrote it", found, reads)
	}
	return nil
}

// versionOf returns zero if the data has no version or is not JSON.
func versionOf(data []byte) int {
	var f struct{ Version, Format int }
	_ = json.Unmarshal(data, &f) // a field of another type stays zero
	return max(f.Version, f.Format)
}

// ReadJSON is ReadPrivateFile followed by DecodeJSON. Its errors name the file.
func ReadJSON(path string, maxBytes int64, v any, version int, options ...JSONOption) error {
	data, err := ReadPrivateFile(path, maxBytes)
	if err != nil {
		return err
	}

	switch err := DecodeJSON(data, v, version, options...); {
	case errors.Is(err, ErrNewer):
		return fmt.Errorf("%s: %w", path, err)
	case err != nil:
		return fmt.Errorf("%s is damaged: %w", path, err)
	}
	return nil
}

// WriteJSON is WriteFile for the encoding of v, which includes its version.
func WriteJSON(path string, v any, perm os.FileMode) error { return writeJSON(path, v, "", perm) }

// WriteJSONLine is WriteJSON for the formats that end with a newline.
func WriteJSONLine(path string, v any, perm os.FileMode) error { return writeJSON(path, v, "\n", perm) }

func writeJSON(path string, v any, end string, perm os.FileMode) error {
	data, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encoding %s: %w", path, err)
	}
	return WriteFile(path, append(data, end...), perm)
}
