//! Tests `tidegate export --step`, which sums a meter up by the local day.

use std::process::Command;

use serde_json::json;

use super::{HOUR_MS, start_site};
use crate::support::binary;

/// 2025-10-25T00:00:00+02:00. Berlin's clocks go back in the night after, so that Sunday has 25 hours.
const SATURDAY_MS: i64 = 1_761_343_200_000;

#[test]
fn meter_with_resets_gives_the_energy_of_each_local_day() {
    // Without a limit by age, the test also passes in ten years.
    let site = start_site("step-exports", "[history]\nkeep_for = \"7300d\"");
    // The meter reports at half past each hour, counts 100.1 Wh in between, and starts again from 0 twice.
    let mut tenths = 12_345_678;
    let reading = |hour: i64| {
        tenths = if [30, 49].contains(&hour) { 1001 } else { tenths + 1001 };
        let mut data = json!({ "energy": f64::from(tenths) / 10.0 });
        // These come first in the alphabet, and fill the first page of series.
        for phase in 0..12 {
            data[format!("current-{phase}")] = json!(0.1);
        }
        ("meter", SATURDAY_MS + hour * HOUR_MS + HOUR_MS / 2, data.to_string())
    };
    site.gateways[0].post_readings((0..73).map(reading));
    site.wait_history(73);
    site.devices("series set energy --counter --scale 0.001 --unit kWh", 0);
    site.wait(0, "/v1/series?device=meter&name=energy", |chart| chart["series"][0]["is_counter"] == true);

    let export = |machine_zone: &str, options: &str| {
        let mut command = Command::new(binary());
        command.args(["export", "--device", "meter", "--config", site.clouds[0].config()]).args(options.split(' '));
        let output = command.env("TZ", machine_zone).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let energy = |csv: &str| {
        let rows = csv.lines().map(|line| line.split(',').collect::<Vec<_>>()).filter(|row| row[3] == "energy");
        rows.map(|row| [row[0], row[7], row[8], row[9], row[10]].join(" ")).collect::<Vec<_>>()
    };
    let days = [
        "2025-10-25T00:00:00+02:00 24 2.35235 kWh false",
        "2025-10-26T00:00:00+02:00 25 2.5025 kWh false",
        "2025-10-27T00:00:00+01:00 24 2.35235 kWh false",
    ];
    let csv = export("Europe/Berlin", "--step 1d");
    assert_eq!(energy(&csv), days);
    assert!(csv.starts_with("start,gateway,device,series,min,mean,max,count,increase,unit,approximate,uncertain_time"));
    assert!(
        csv.contains("\n2025-10-26T00:00:00+02:00,press-7,meter,current-0,0.1,0.1,0.1,25,,,false,false,false,false\n"),
        "{csv}"
    );
    let sunday = "--time-zone Europe/Berlin --from 2025-10-26 --to 2025-10-26";
    assert_eq!(energy(&export("Asia/Tokyo", &format!("--step 1d {sunday}"))), days[1..2]);

    // Three days of minutes need three requests. No minute is missing or doubled, and no increase is lost.
    let minutes = energy(&export("Europe/Berlin", "--step 1min --series en*"));
    assert_eq!(minutes.len(), 73 * 60 - 30);
    assert_eq!(minutes.iter().filter(|row| row.contains(" 0.00166833") && row.ends_with("false")).count(), 72 * 60);
}
