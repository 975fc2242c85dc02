package store

import (
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// commandVersion is the first byte of every command.
const commandVersion = 1

// maxCommandBytes bounds a command; the largest one is a kube cluster with its JWKS.
const maxCommandBytes = 2 << 20

// command is what follows the version byte.
type command struct {
	Type string          `json:"type"`
	Time time.Time       `json:"time,omitzero"` // the proposer's clock, where the command needs one
	Data json.RawMessage `json:"data"`
}

type keyData struct {
	Key string `json:"key"`
}

// errUnknownCommand means that this version cannot apply a log entry.
var errUnknownCommand = errors.New(
	"this version does not understand a Raft command. Upgrade this member to the version that the other members run")

func encodeCommand(typ string, now time.Time, data any) ([]byte, error) {
	raw, err := json.Marshal(data)
	if err != nil {
		return nil, fmt.Errorf("%w: encoding %s: %v", identity.ErrInvalid, typ, err)
	}
	raw, err = json.Marshal(command{Type: typ, Time: now.UTC(), Data: raw})
	if err != nil {
		return nil, fmt.Errorf("%w: encoding %s: %v", identity.ErrInvalid, typ, err)
	}
	if len(raw) >= maxCommandBytes {
		return nil, fmt.Errorf("%w: the change (%s) is too large to store (%d bytes, the limit is %d). Split it into "+
			"smaller changes if you can",
			identity.ErrInvalid, typ, len(raw), maxCommandBytes)
	}
	return append([]byte{commandVersion}, raw...), nil
}

func decodeCommand(raw []byte) (command, error) {
	var c command
	if len(raw) == 0 {
		return c, fmt.Errorf("%w (the command is empty)", errUnknownCommand)
	}
	if raw[0] != commandVersion {
		return c, fmt.Errorf("%w (command version %d, expected %d)", errUnknownCommand, raw[0], commandVersion)
	}
	if err := decodeStrict(raw[1:], &c); err != nil {
		return c, fmt.Errorf("%w (%v)", errUnknownCommand, err)
	}
	return c, nil
}

// decodeStrict refuses fields that this version does not know: ignoring one that a newer version acts on would
// make the states differ.
func decodeStrict(raw []byte, v any) error {
	// A json.Decoder would accept the same, but it copies the value and scans it once more.
	return jsonv2.Unmarshal(raw, v, json.DefaultOptionsV1(), jsonv2.RejectUnknownMembers(true))
}
