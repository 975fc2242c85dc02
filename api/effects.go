package api

// With EffectsKey in its metadata, a call that changes an entry, intention, secret policy or agent asks who gains and
// who loses. The member answers with an adminv1.PreviewResponse in the trailer EffectsTrailer.
const (
	EffectsKey     = "countersign-effects"
	EffectsTrailer = "countersign-effects-bin"

	// EffectsReport is the value of EffectsKey that asks for the report.
	EffectsReport = "report"
	// EffectsStrict also has the member refuse a change that has a warning.
	EffectsStrict = "strict"
)
