//! The order of measurements, and the lines that report them.
#![allow(dead_code, reason = "each benchmark uses a part of this module")]

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

/// Returns `0..count` in an order that changes with the round, and is the same in every run.
///
/// A rotation is not enough, because each variant would always follow the same variant.
pub(crate) fn shuffled(count: usize, round: usize) -> Vec<usize> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let mut order: Vec<_> = (0..count).collect();
    order.sort_by_key(|&index| hasher.hash_one((round, index)));
    order
}

/// `percent` must be below 100.
pub(crate) fn percentile(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[sorted.len() * percent / 100]
}

/// Formats the median, followed by the lower and the upper quartile in brackets.
pub(crate) fn spread(values: impl Iterator<Item = f64>, decimals: usize) -> String {
    let values: Vec<_> = values.collect();
    let [lower, median, upper] = [25, 50, 75].map(|percent| percentile(&values, percent));
    format!("{median:.decimals$} [{lower:.decimals$} {upper:.decimals$}]")
}

/// Prints the times in microseconds.
pub(crate) fn print_time(name: &str, seconds: &[f64]) {
    let micros = seconds.iter().map(|time| time * 1e6);
    println!("US {name} {}", spread(micros, 3));
}

/// Prints the time of each round over the baseline's time in the same round.
pub(crate) fn print_ratio(name: &str, times: &[f64], baseline: &[f64]) {
    assert_eq!(times.len(), baseline.len());
    let ratios = times.iter().zip(baseline).map(|(time, base)| time / base);
    println!("RATIO {name} {}", spread(ratios, 3));
}

/// Prints the times of all variants, and then their ratios to the first variant.
pub(crate) fn print_comparison(group: &str, names: &[&str], seconds: &[Vec<f64>]) {
    for (name, times) in names.iter().zip(seconds) {
        print_time(&format!("{group}/{name}"), times);
    }
    for (name, times) in names.iter().zip(seconds).skip(1) {
        print_ratio(&format!("{group}/{name}"), times, &seconds[0]);
    }
}
