package usage

import (
	"time"

	"countersign.io/countersign/internal/adapt"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State addedState
}

type addedState interface {
	LongestEntryTTLs() (x509, jwt time.Duration)
}

func resolve(cfg Config) needs { return needs{Config: cfg, State: adapt.StateOf(cfg.State)} }
