package effects_test

import (
	"testing"

	"countersign.io/countersign/server/servertest/accessmodel"
)

var modelFlags = accessmodel.NewFlags()

// Package controller runs the same model with Kubernetes resources.
func TestAccessModel(t *testing.T) { accessmodel.Run(t, modelFlags, 6, nil) }
