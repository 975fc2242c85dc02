package effects_test

import (
	"testing"

	"countersign.io/countersign/server/servertest/accessmodel"
)

// Package controller runs the same model with Kubernetes resources.
func TestAccessModel(t *testing.T) { accessmodel.Run(t, 6, nil) }
