package api

import "countersign.io/countersign/internal/state/featurelevel"

// With EffectsKey in its metadata, a call that changes an entry, intention, secret policy or agent asks who gains and
// who loses. The member answers with an adminv1.PreviewResponse in the trailer EffectsTrailer.
const (
	EffectsKey     = "countersign-effects"
	EffectsTrailer = "countersign-effects-bin"

	// EffectsReport is the value of EffectsKey that asks for the report.
	EffectsReport = "report"
	// EffectsStrict also has the member refuse a change that has a warning. An older member would ignore it and make
	// the change, so send it only once the cluster has reached EffectsLevel.
	EffectsStrict = "strict"
	// EffectsLevel is the cluster's level from which every member knows EffectsKey.
	EffectsLevel = featurelevel.Effects
)
