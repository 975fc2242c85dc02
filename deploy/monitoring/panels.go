//lint:file-ignore SA1019 Only the newest Grafana reads the successor of the classic dashboard format.

package main

import (
	"fmt"
	"strings"

	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/cog/variants"
	"github.com/grafana/grafana-foundation-sdk/go/common"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/grafana/grafana-foundation-sdk/go/stat"
	"github.com/grafana/grafana-foundation-sdk/go/table"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
)

// Grafana's names of units.
const (
	count     = "short"
	seconds   = "s"
	duration  = "dtdurations"
	perSecond = "cps"
	share     = "percentunit"
	size      = "bytes"
	byteRate  = "Bps"
)

const gridWidth = 24

type panel = cog.Builder[dashboard.Panel]

// board is a dashboard. The panels of a line share its width equally.
type board struct {
	name, title, about string
	lines              [][]panel
}

func source() common.DataSourceRef {
	return common.DataSourceRef{Type: new("prometheus"), Uid: new("${datasource}")}
}

func (b board) build() (dashboard.Dashboard, error) {
	d, err := dashboard.NewDashboardBuilder("Countersign / "+b.title).
		Uid("countersign-"+b.name).Description(b.about).Tags([]string{"countersign"}).
		Time("now-3h", "now").Refresh("30s").Tooltip(dashboard.DashboardCursorSyncCrosshair).
		Link(dashboard.NewDashboardLinkBuilder("Countersign").Type(dashboard.DashboardLinkTypeDashboards).
			Tags([]string{"countersign"}).KeepTime(true).IncludeVars(true)).
		WithVariable(dashboard.NewDatasourceVariableBuilder("datasource").Label("Data source").Type("prometheus")).
		// Grafana adds these filters to every query, so no query needs to know how a site labels its clusters.
		WithVariable(dashboard.NewAdHocVariableBuilder("filters").Label("Filters").Datasource(source())).
		Build()
	if err != nil {
		return d, err
	}
	d.Links[0].Placement = nil // the SDK's default hides the links in a menu
	d.Templating.List[0].Refresh = new(dashboard.VariableRefreshOnDashboardLoad)
	var y uint32
	for _, line := range b.lines {
		width, height := uint32(gridWidth/len(line)), uint32(0)
		for i, builder := range line {
			p, err := builder.Build()
			if err != nil {
				return d, err
			}
			height = max(height, p.GridPos.H)
			p.Id, p.Datasource = new(uint32(len(d.Panels)+1)), new(source())
			p.GridPos.X, p.GridPos.Y, p.GridPos.W = uint32(i)*width, y, width
			d.Panels = append(d.Panels, dashboard.PanelOrRowPanel{Panel: &p})
		}
		y += height
	}
	return d, d.Validate()
}

// series is a query with the legend of its results. No query uses a recording rule: dashboards work without the rules.
type series struct{ legend, expr string }

func query(expr string) *prometheus.DataqueryBuilder {
	return prometheus.NewDataqueryBuilder().Datasource(source()).Expr(expr).RefId("A")
}

// graph shows series over time.
func graph(title, about, unit string, all ...series) panel {
	var queries []cog.Builder[variants.Dataquery]
	for i, s := range all {
		queries = append(queries, query(s.expr).Range().RefId(string(rune('A'+i))).LegendFormat(s.legend).
			Exemplar(strings.HasPrefix(s.expr, "histogram_quantile(0.99")))
	}
	return timeseries.NewPanelBuilder().Title(title).Description(about).Unit(unit).Targets(queries).
		Height(8).AxisSoftMin(0).FillOpacity(10).
		ColorScheme(dashboard.NewFieldColorBuilder().Mode(dashboard.FieldColorModeIdPaletteClassic)).
		Legend(common.NewVizLegendOptionsBuilder().ShowLegend(true).DisplayMode(common.LegendDisplayModeList).
			Placement(common.LegendPlacementBottom)).
		Tooltip(common.NewVizTooltipOptionsBuilder().Mode(common.TooltipDisplayModeMulti).
			Sort(common.SortOrderDescending))
}

// number shows a present value. It is an instant query, so that a value from before an outage never passes for one.
func number(title, about, unit, expr string, colors []dashboard.Threshold) panel {
	return stat.NewPanelBuilder().Title(title).Description(about).Unit(unit).WithTarget(query(expr).Instant()).
		Height(4).GraphMode(common.BigValueGraphModeNone).ColorMode(common.BigValueColorModeValue).
		Orientation(common.VizOrientationAuto).
		ReduceOptions(common.NewReduceDataOptionsBuilder().Calcs([]string{"lastNotNull"})).
		Thresholds(dashboard.NewThresholdsConfigBuilder().Mode(dashboard.ThresholdsModeAbsolute).Steps(colors))
}

func neutral() []dashboard.Threshold { return []dashboard.Threshold{{Color: "text"}} }

func redBelow(limit float64) []dashboard.Threshold {
	return []dashboard.Threshold{{Color: "red"}, {Color: "green", Value: &limit}}
}

// list shows the labels of a query's results as columns, and their values in the named one.
func list(title, about, column, unit, expr string) panel {
	return table.NewPanelBuilder().Title(title).Description(about).Unit(unit).Height(8).Filterable(true).
		Footer(common.NewTableFooterOptionsBuilder().Reducer([]string{})).
		WithTarget(query(expr).Instant().Format(prometheus.PromQueryFormatTable)).
		WithTransformation(valueAs(column))
}

// copyValueTo copies the value column into a new field. The node graph finds its fields by their real names, and
// valueAs changes only the name that is displayed.
func copyValueTo(field string) dashboard.DataTransformerConfig {
	return dashboard.DataTransformerConfig{Id: "calculateField", Options: map[string]any{
		"mode": "reduceRow", "reduce": map[string]any{"reducer": "sum", "include": []string{"Value"}}, "alias": field,
	}}
}

// valueAs names the value column of a query in table format, and drops its time.
func valueAs(column string) dashboard.DataTransformerConfig {
	return dashboard.DataTransformerConfig{Id: "organize", Options: map[string]any{
		"excludeByName": map[string]bool{"Time": true}, "renameByName": map[string]string{"Value": column},
	}}
}

// rate adds up a counter's rate by the labels, which may be none.
func rate(counter, by string) string {
	return fmt.Sprintf("sum by (%s) (rate(%s[$__rate_interval]))", by, counter)
}

// rateBy is a series for each value of the labels.
func rateBy(counter string, labels ...string) series {
	return series{"{{" + strings.Join(labels, "}} {{") + "}}", rate(counter, strings.Join(labels, ", "))}
}

// quantiles are the median and the 99th percentile of a histogram, for each value of a label if one is given.
func quantiles(histogram, selector, label string) []series {
	by, legend := "le", ""
	if label != "" {
		by, legend = "le, "+label, "{{"+label+"}} "
	}
	buckets := rate(histogram+"_bucket"+selector, by)
	return []series{
		{legend + "median", "histogram_quantile(0.5, " + buckets + ")"},
		{legend + "99 %", "histogram_quantile(0.99, " + buckets + ")"},
	}
}

// each is a gauge as every process reports it.
func each(expr string) series { return series{"{{instance}}", expr} }
